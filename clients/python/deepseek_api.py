"""`izar_client` under the name that programs for DeepSeek's signed API import."""

from izar_client import APIError, AsyncClient, Client

__all__ = ["APIError", "AsyncClient", "Client"]
