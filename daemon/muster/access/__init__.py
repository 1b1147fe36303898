"""Who a client is, and what it may do: grants and tokens in the store."""
