"""Downloads the weights of a running syncer. Only `to_tensors` imports torch, which can take longer than that."""
