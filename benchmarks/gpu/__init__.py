"""`holdfast bench gpu`: the tests and measurements that need a real GPU. One GPU is enough."""
