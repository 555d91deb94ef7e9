"""The features that a node announces; see `capabilities`. A join needs them, and should not import the core."""

FEATURES = ("batches", "forgetting", "groups", "guests", "replicas", "rewrites", "streams", "subscriptions")
REQUIRED_FEATURE = "rewrites"  # releases before 0.8.0 lack it, and 0.9.0 refuses a node without it
