"""Maintains the root of a running agent: periodic checks, scrubbing, the trash and links. Start with `periodic`."""
