"""A client for Izar's signed API. It signs requests, retries them, and resumes streams on other controllers.

    client = Client(access_key="AK_…", secret_key="SK_…", endpoint="https://host:8443", ca="ca.pem")
    print(client.chat.complete(model="m", prompt="Hello")["data"]["text"])
"""

from .client import AsyncClient, Client, Stream
from .protocol import Answer, APIError, sign

__all__ = ["APIError", "Answer", "AsyncClient", "Client", "Stream", "sign"]
