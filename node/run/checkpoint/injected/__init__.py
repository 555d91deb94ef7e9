"""The directory that `spore run` puts first on the command's PYTHONPATH.

The command can import everything here and none of the agent's packages. The modules therefore use relative imports,
run on Python 3.9, and need only the standard library.
"""
