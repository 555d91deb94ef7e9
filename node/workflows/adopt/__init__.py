"""Disaster recovery: imports artifacts from an offline data directory, a bucket or an SSH backup."""
