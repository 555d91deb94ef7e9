"""Makes `python -m node.cli` equivalent to `spore`."""

from node.cli import main

try:
    main()
finally:
    # If Ctrl-C interrupts the `exec` of a string, as in `dataclasses`, CPython marks it as unhandled even if it is
    # caught, and `python -m` then dies of SIGINT instead of returning the exit code. The next `exec` clears the mark
    # (`run_eval_code_obj` in Python/pythonrun.c, 3.11 to 3.13).
    exec("")  # noqa: S102
