"""Stores the token of a program with `may`, as one of its secret files."""

from __future__ import annotations

from muster.context import HostContext
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.access.tokens import PROGRAM_TOKEN_FILE, SECRET_BYTES, Token
from muster_protocol.programs.records import secret_key
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal


async def renew_program_token(node: HostContext, records: StoredRecords, name: str) -> None:
    """Store a new token. Instances get it when they start. Errors: as `StoredRecords`."""
    key = secret_key(name, PROGRAM_TOKEN_FILE)
    token = Token(node.entropy.token_bytes(SECRET_BYTES).hex(), program=name)
    nonce = node.entropy.token_bytes(NONCE_BYTES)
    await records.write(key, seal(node.keys(), key, token.text.encode(), nonce=nonce))
