"""Encrypt the parts of a value that are annotated ``Annotated[T, Encrypted]``, and decrypt them again.

Such a part is stored as ``{"$encrypted": TOKEN}``, where the token is its JSON in the Fernet format of the
``cryptography`` package. Stores, servers and pages handle it like any other JSON. Encrypting follows the annotations
and the classes of the value. Decrypting needs neither, so a handler gets plaintext even if its own annotation is plain.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from taskmq._utils.annotations import Encrypted
from taskmq._utils.envelope import CIPHERTEXT, CIPHERTEXT_KEY, decode_value
from taskmq._utils.extras import how_to_install
from taskmq._utils.field_types import (
    has_encrypted_keys,
    has_encrypted_part,
    is_encrypted,
    part_of,
    requires_encrypted_part,
)
from taskmq.errors import EncryptionError, InvalidArgument

if TYPE_CHECKING:
    from cryptography.fernet import MultiFernet

HIDDEN_DETAILS = "the details are hidden, because the value is encrypted"
_KEY = re.compile(r"[A-Za-z0-9_+/-]{43}=")
_SET_KEYS = "set TASKMQ_ENCRYPTION_KEYS or App(encryption_keys=[…])"
_SCALARS = frozenset({str, int, float, bool, type(None)})
_MIN_REVEALING_LENGTH = 6
"""The length from which an encrypted value counts as revealed by a longer text that contains it."""


class Keyring:
    """An app's encryption keys. The first encrypts, and all decrypt. Raises InvalidArgument for a malformed key."""

    def __init__(self, keys: Sequence[str | bytes] = ()) -> None:
        if not isinstance(keys, list | tuple):
            raise InvalidArgument(f"encryption_keys must be a list of keys, not {type(keys).__name__}")
        self._keys = [key.decode("latin-1") if isinstance(key, bytes) else key for key in keys]
        for number, key in enumerate(self._keys, 1):
            if not isinstance(key, str) or not _KEY.fullmatch(key):
                raise InvalidArgument(
                    f"encryption key {number} is not 32 bytes in Base64: create one with openssl rand -base64 32"
                )

    @cached_property
    def _fernet(self) -> MultiFernet:
        if not self._keys:
            raise EncryptionError(f"this process has no encryption key: {_SET_KEYS}")
        try:
            from cryptography.fernet import Fernet, MultiFernet  # imported lazily: it is an optional dependency
        except ImportError as error:
            raise EncryptionError(f"encrypted values need a package: {how_to_install('encryption')}") from error
        return MultiFernet([Fernet(key.replace("+", "-").replace("/", "_")) for key in self._keys])

    def require_key(self) -> None:
        """Raise EncryptionError unless this keyring can encrypt."""
        _ = self._fernet

    def encrypt(self, data: bytes, value: Any, annotation: Any = Any) -> bytes:
        """Return ``data``, the JSON of ``value``, with its encrypted parts replaced by ciphertext."""
        if not self.may_encrypt(value, annotation):
            return data
        # The list gives the whole value a container, so that it can be replaced like any of its parts.
        document = [decode_value(data)]
        if value is not None and type(value) in _SCALARS and requires_encrypted_part(annotation):
            annotation = Annotated[Any, Encrypted]  # a result that does not match its annotation may be the secret part
        try:
            encrypted_slots = list(_encrypted_places(document, 0, value, (annotation,)))
        except RecursionError:
            raise InvalidArgument("a value is nested too deeply to find its encrypted fields: flatten it") from None
        for container, key in encrypted_slots:
            container[key] = {CIPHERTEXT_KEY: self._fernet.encrypt(msgspec.json.encode(container[key])).decode()}
        return msgspec.json.encode(document[0]) if encrypted_slots else data

    def may_encrypt(self, value: Any, annotation: Any = Any) -> bool:
        """Return whether a value must be searched for encrypted parts. Without keys, only its own class is checked."""
        if annotation is not Any and has_encrypted_part(annotation):
            return True
        return type(value) not in _SCALARS and (bool(self._keys) or has_encrypted_part(type(value)))

    def decrypt(self, data: msgspec.Raw) -> msgspec.Raw:
        """Return JSON with all ciphertext replaced by plaintext, or the same object if it has no ciphertext."""
        if CIPHERTEXT.search(data) is None:
            return data
        return msgspec.Raw(CIPHERTEXT.sub(lambda match: self._decrypt_token(match[1]), bytes(data)))

    def decrypt_value(self, value: Any) -> Any:
        """Decrypt a value that is already decoded from JSON."""
        if not isinstance(value, dict | list):
            return value
        data = msgspec.Raw(msgspec.json.encode(value))
        plaintext = self.decrypt(data)
        return value if plaintext is data else decode_value(plaintext)

    def _decrypt_token(self, token: bytes) -> bytes:
        fernet = self._fernet
        from cryptography.fernet import InvalidToken

        try:
            return fernet.decrypt(token)
        except InvalidToken:
            raise EncryptionError(
                "a stored value cannot be decrypted, because its key is missing or its ciphertext was changed: add "
                "the key that encrypted it to TASKMQ_ENCRYPTION_KEYS or App(encryption_keys=[…])"
            ) from None

    def fingerprint(self, data: bytes) -> str:
        """Return a keyed hash of JSON's plaintext, which changes with an encrypted value and with the first key."""
        plaintext = bytes(self.decrypt(msgspec.Raw(data)))
        return hmac.digest(b"fingerprint " + self._keys[0].encode(), plaintext, "sha256").hex()[:32]

    def revealed_values(self, data: bytes, text: str) -> set[str]:
        """Return the values in a text that this JSON has only in encrypted form."""
        public_values = set(_scalars_in(decode_value(CIPHERTEXT.sub(b"null", data))))
        secrets = {
            secret
            for token in CIPHERTEXT.findall(data)
            for secret in _scalars_in(decode_value(self._decrypt_token(token)))
        }
        return {
            secret
            for secret in secrets - public_values
            if secret == text or (len(secret) >= _MIN_REVEALING_LENGTH and secret in text)
        }

    def decrypt_altered(self, data: msgspec.Raw, secrets: set[str]) -> msgspec.Raw:
        """Return JSON as plaintext, with a slightly different value in the place of each of these secrets."""

        def alter_token(match: re.Match[bytes]) -> bytes:
            return msgspec.json.encode(_alter_secrets(decode_value(self._decrypt_token(match[1])), secrets))

        return msgspec.Raw(CIPHERTEXT.sub(alter_token, bytes(data))) if CIPHERTEXT.search(data) else data


NO_KEYS = Keyring()


@lru_cache(16)
def keyring_for(keys: tuple[str | bytes, ...]) -> Keyring:
    """Return the keyring with these keys."""
    return Keyring(keys) if keys else NO_KEYS


def _encrypted_places(container: Any, key: Any, value: Any, annotations: tuple[Any, ...]) -> Iterator[tuple[Any, Any]]:
    """Yield the container and key of each part of ``container[key]``, the JSON data of ``value``, to encrypt."""
    data, kind = container[key], type(value)
    if annotations and is_encrypted(annotations):
        yield container, key
        return
    if getattr(kind, "__pydantic_root_model__", False):
        yield from _encrypted_places(container, key, value.root, part_of((kind,), "root").annotations)
        return
    if not isinstance(data, dict | list):
        return
    if type(data) is dict and len(data) == 1 and not isinstance(value, Mapping) and next(iter(data)).startswith("$"):
        data_key = next(iter(data))
        if not part_of((kind,), data_key).names:  # the class tag of an ambiguous union (conversion.py)
            yield from _encrypted_places(data, data_key, value, annotations)
            return
    is_collection = isinstance(value, Mapping | list | tuple | set | frozenset)
    items = iter(value.values() if isinstance(value, Mapping) else value if is_collection else ())
    if isinstance(data, dict) and has_encrypted_keys(annotations):
        yield container, key
        return
    annotations = annotations if kind in (dict, list) else (*annotations, kind)
    for part_key in data if isinstance(data, dict) else range(len(data)):
        names, part_annotations = part_of(annotations, part_key) if annotations else ((), ())
        item = next(items, None) if is_collection or not names else getattr(value, names[0], None)
        if part_annotations or type(item) not in _SCALARS:
            yield from _encrypted_places(data, part_key, item, part_annotations)


def _scalars_in(data: Any) -> Iterator[str]:
    if isinstance(data, dict | list):
        for item in data.values() if isinstance(data, dict) else data:
            yield from _scalars_in(item)
    elif data is not None and not isinstance(data, bool):
        yield str(data)


def _alter_secrets(data: Any, secrets: set[str]) -> Any:
    if isinstance(data, dict):
        return {name: _alter_secrets(item, secrets) for name, item in data.items()}
    if isinstance(data, list):
        return [_alter_secrets(item, secrets) for item in data]
    if data is None or isinstance(data, bool) or str(data) not in secrets:
        return data
    if isinstance(data, str):
        return data[:-1] + ("2" if data.endswith("1") else "1")
    return data / 2 + 1 if isinstance(data, float) else data + 1


def reject_secrets_with_steps(subject: str, data: bytes, value: Any, annotation: Any = Any) -> None:
    """Raise InvalidArgument if a value whose steps have been cut out still has data that must be encrypted."""
    if annotation is Any and _is_blank(value):
        return
    for container, key in _encrypted_places([decode_value(data)], 0, value, (annotation,)):
        if not _is_blank(container[key]):
            raise InvalidArgument(
                f"{subject} combines steps with an encrypted value: pass that value to a step as its own argument"
            )


def reject_plaintext_step(name: str, step_annotation: Any, annotation: Any, path: Sequence[int | str]) -> None:
    """Raise InvalidArgument if a step's result is stored as plaintext, although it is an encrypted part of a result.

    ``annotation`` is the type of that result, and ``path`` leads to the position of the step in it.
    """
    annotations: tuple[Any, ...] = (annotation,)
    for key in path:
        if not is_encrypted(annotations):
            annotations = part_of(annotations, key).annotations
    needs_encryption = any(has_encrypted_part(part, in_classes=False) for part in annotations)
    if needs_encryption and not has_encrypted_part(step_annotation):
        raise InvalidArgument(
            f"the result of the step {name} would be stored as plaintext, but the handler that returns the step has "
            f"an encrypted result: annotate the result of {name} as Encrypted too"
        )


def _is_blank(data: Any) -> bool:
    return data is None or (isinstance(data, list) and all(map(_is_blank, data)))


def reject_read_annotation(subject: str, annotation: Any) -> None:
    """Raise InvalidArgument if a reader's type asks for encryption that the writer of the value cannot know about."""
    if has_encrypted_part(annotation, in_classes=False):
        raise InvalidArgument(
            f"the type of {subject} cannot encrypt a value that is written without it: use a dataclass or model "
            "whose field is Annotated[…, Encrypted]"
        )
