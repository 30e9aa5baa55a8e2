"""Your implementation of LayUp. README.md describes each part."""
