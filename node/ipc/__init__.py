"""The parts of the local socket API that the agent and its callers share: address, requests, errors, client."""
