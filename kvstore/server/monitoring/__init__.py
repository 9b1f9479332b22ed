"""What a node tells its operator: metrics, logs and warnings."""
