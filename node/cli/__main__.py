"""Makes `python -m node.cli` equivalent to `spore`."""

from node.cli import main

try:
    main()
finally:
    # CPython marks a KeyboardInterrupt inside the `exec` of a string (as in `dataclasses`) as unhandled, even if the
    # program catches it. `python -m` then dies of SIGINT instead of returning the exit code. The next `exec` clears
    # the mark (`run_eval_code_obj` in Python/pythonrun.c).
    exec("")  # noqa: S102
