"""Processing of ops at their target: authorisation, nonces, recording, execution and the answer."""
