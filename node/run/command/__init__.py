"""Step 5 of `spore run`: runs the command, and follows its processes, output and saves. Start with `execution`."""
