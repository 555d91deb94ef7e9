"""Step 2 of `spore run`: makes this attempt the only writer of its run. Start with `ownership`."""
