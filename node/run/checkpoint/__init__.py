"""Step 4 of `spore run`: chooses the checkpoint and passes it to the command. Start with `ranking`."""
