"""A real Kubernetes control plane and its objects. The tests and the `kubernetes` suite share them."""
