"""Finds the Azure account, endpoint and credentials from the variables of the `az` CLI and `azure-identity`.

The order is: a connection string; an account key; a SAS token; a service principal with a secret or a federated token
(AKS); the managed identity; the `az` login. Token requests follow `azure/identity/_credentials/imds.py` and
`_internal/aad_client_base.py`.
"""

from __future__ import annotations

import base64
import time
from urllib.parse import urlencode

from node.objectstore.credentials import issuers
from node.objectstore.credentials.issuers import LINK_LOCAL, METADATA_SECONDS, Env, bearer, fields_of, text_of, word
from node.objectstore.credentials.renewal import Credential
from node.objectstore.locations import read_endpoint
from node.objectstore.values import BucketError, BucketUnusableError

RESOURCE = "https://storage.azure.com/"
AUTHORITY = "https://login.microsoftonline.com"
PRINTED_SECONDS = 300  # the minimum lifetime of a token from `az`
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
        env = self._env
        if key := self._settings.get("accountkey"):
            try:
                base64.b64decode(key, validate=True)
            except ValueError:
                raise BucketUnusableError("the storage account key is not base64; copy all of it") from None
            return Credential(self._named_account(), key)
        if signature := self._settings.get("sharedaccesssignature"):
            return Credential(query=word(signature).lstrip("?"))
        if env.get("AZURE_TENANT_ID") and (env.get("AZURE_CLIENT_SECRET") or env.get("AZURE_FEDERATED_TOKEN_FILE")):
            return self._of_principal()
        try:
            return self._of_machine()
        except BucketError:
            if not issuers.installed(env, "az"):
                raise BucketUnusableError(NONE) from None
        text = issuers.output_of(env, ["az", "account", "get-access-token", "--output", "json", "--resource", RESOURCE])
        token = fields_of(text, "az", "accessToken")["accessToken"]
        return Credential(token=word(token), expires=time.time() + PRINTED_SECONDS)

    def _of_principal(self) -> Credential:
        env = self._env
        form = {"grant_type": "client_credentials", "scope": f"{RESOURCE}.default"}
        form["client_id"] = env.get("AZURE_CLIENT_ID", "")
        if env.get("AZURE_CLIENT_SECRET"):
            form["client_secret"] = env["AZURE_CLIENT_SECRET"]
        else:
            form["client_assertion_type"] = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"
            form["client_assertion"] = text_of(env["AZURE_FEDERATED_TOKEN_FILE"]).strip()
        authority = read_endpoint(env.get("AZURE_AUTHORITY_HOST") or AUTHORITY)
        return bearer(env, f"{authority}/{word(env['AZURE_TENANT_ID'])}/oauth2/v2.0/token", form)

    def _of_machine(self) -> Credential:
        base = (self._env.get("AZURE_POD_IDENTITY_AUTHORITY_HOST") or LINK_LOCAL).rstrip("/")
        query = {"api-version": "2018-02-01", "resource": RESOURCE}
        if client := self._env.get("AZURE_CLIENT_ID"):
            query["client_id"] = client
        url = f"{base}/metadata/identity/oauth2/token?{urlencode(query)}"
        text = issuers.ask(self._env, "GET", url, {"metadata": "true"}, seconds=METADATA_SECONDS)
        return issuers.token_of(text, "this machine's managed identity")
