"""Multi-step operations that run in the user's process, such as put, get and adopt. The CLI calls them."""
