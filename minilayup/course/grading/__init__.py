"""The other half of a course: notebooks that were handed in run in kernels of their own, the lessons' checks judge
them, and a book keeps the grades."""
