"""Finds the Azure account, endpoint and credentials from the variables of the `az` CLI and `azure-identity`.

A connection string, an account key and a SAS token are read here. Without them, azure-identity's
`DefaultAzureCredential` tries a service principal, a workload identity (AKS), the managed identity and the `az` login.
"""

from __future__ import annotations

import base64
from functools import partial
from typing import Any

from node.external.objectstore.credentials.renewal import Credential
from node.external.objectstore.credentials.sources import ISSUER_SECONDS, Env, authorities, from_library, word
from node.external.objectstore.values import BucketUnavailableError, BucketUnusableError

SCOPE = "https://storage.azure.com/.default"
METADATA_PATH = "/metadata/identity/oauth2/token"
NONE = "there are no credentials for Azure: set AZURE_STORAGE_KEY or AZURE_STORAGE_CONNECTION_STRING, or `az login`"


class Settings:
    """Azure settings. If the environment names an account, its keys and tokens are used only for that account."""

    def __init__(self, env: Env, account: str = "") -> None:
        self._env = env
        pairs = (pair.partition("=") for pair in env.get("AZURE_STORAGE_CONNECTION_STRING", "").split(";"))
        self._settings = {name.strip().lower(): value.strip() for name, _, value in pairs}
        for name, variables in (
            ("accountname", ("AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME")),
            ("accountkey", ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY")),
            ("sharedaccesssignature", ("AZURE_STORAGE_SAS_TOKEN",)),
            ("blobendpoint", ("AZURE_STORAGE_SERVICE_ENDPOINT",)),
        ):
            self._settings.setdefault(name, next((env[each].strip() for each in variables if env.get(each)), ""))
        if account and self._settings["accountname"] not in ("", account):
            self._settings = {}
        self._account = account or self._settings["accountname"]

    @property
    def endpoint(self) -> str:
        if named := self._settings.get("blobendpoint"):
            return named
        return f"https://{self._named_account()}.blob.{self._settings.get('endpointsuffix', 'core.windows.net')}"

    def _named_account(self) -> str:
        if not self._account.isalnum():
            raise BucketUnusableError("no storage account: write az://ACCOUNT@CONTAINER or set AZURE_STORAGE_ACCOUNT")
        return self._account

    def credential(self) -> Credential:
        if key := self._settings.get("accountkey"):
            try:
                base64.b64decode(key, validate=True)
            except ValueError:
                raise BucketUnusableError("the storage account key is not base64; copy all of it") from None
            return Credential(self._named_account(), key)
        if signature := self._settings.get("sharedaccesssignature"):
            return Credential(query=word(signature).lstrip("?"))
        return from_library("Azure", partial(_of_identity, self._env), _is_transient)


def _of_identity(env: Env) -> Credential:
    """Ask azure-identity, without any retry option: one would override `PIPELINE_SETTINGS` in `_credentials/imds.py`.

    `ImdsCredential` probes the metadata service for one second. If there is one, it retries five times, in 24 seconds,
    or in 75 seconds while the service answers 410.
    """
    from azure.core.exceptions import ClientAuthenticationError
    from azure.identity import DefaultAzureCredential

    metadata_status = 0  # of the last response; the chain's error does not have it

    def note_status(exchange: Any) -> None:
        nonlocal metadata_status
        if METADATA_PATH in exchange.http_request.url:
            metadata_status = exchange.http_response.status_code

    with DefaultAzureCredential(
        exclude_shared_token_cache_credential=True,
        exclude_visual_studio_code_credential=True,
        exclude_powershell_credential=True,
        disable_instance_discovery=bool(env.get("AZURE_AUTHORITY_HOST")),  # a private cloud cannot reach the public one
        connection_verify=authorities(env) or True,
        proxies={"http": ""},  # only the metadata service is asked without TLS
        process_timeout=int(ISSUER_SECONDS),
        raw_response_hook=note_status,
    ) as chain:
        try:
            token = chain.get_token(SCOPE)
        except ClientAuthenticationError:
            if metadata_status in (410, 429) or metadata_status >= 500:
                message = f"the metadata service gives no credentials for Azure yet: it answers {metadata_status}"
                raise BucketUnavailableError(message) from None
            if env.get("AZURE_TENANT_ID"):  # the message says why the configured identity failed
                raise
            raise BucketUnusableError(NONE) from None
    return Credential(token=word(token.token), expires=token.expires_on)


def _is_transient(error: Exception) -> bool:
    """Whether Entra ID was not reached. The chain keeps only the text of the errors of its members."""
    return any(text in str(error) for text in ("HTTPSConnection", "Connection aborted", "temporarily_unavailable"))
