"""The exercises of each lesson and the checks that grade them."""
