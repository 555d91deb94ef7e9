"""Recognizes checkpoint directories, checks that they are complete, and ingests each as one artifact."""
