"""Messages that only one agent can read, by HPKE (RFC 9180).

The run's secret alone would be no key: it reaches the agents through gloo or Ray, unencrypted. So each agent makes a
key pair, and sends rank 0 the public key. The secret enters the key schedule, against a key that is swapped on the way.
"""

from __future__ import annotations

import pickle
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite

SUITE = Suite(KEM.X25519, KDF.HKDF_SHA256, AEAD.CHACHA20_POLY1305)


class Recipient:
    def __init__(self, secret: bytes) -> None:
        self._key, self._secret = X25519PrivateKey.generate(), secret
        self.public_key = self._key.public_key().public_bytes_raw()

    def open(self, sealed: bytes) -> Any:
        return pickle.loads(SUITE.decrypt(sealed, self._key, self._secret))


def seal(message: Any, public_key: bytes, secret: bytes) -> bytes:
    return SUITE.encrypt(pickle.dumps(message), X25519PublicKey.from_public_bytes(public_key), secret)
