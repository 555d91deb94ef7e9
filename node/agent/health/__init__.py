"""Finds the problems of this node and the cluster, and reports them as alerts and metrics. Start with `health`."""
