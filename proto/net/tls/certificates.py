"""Certificates derived from a job's token, so that hosts that share a secret need no certificate authority.

    token ──HKDF──▶ P-256 key of the job's authority ──signs──▶ certificate of a member, whose key is also derived

Every process derives the same two keys. Signatures are randomized, so the certificates differ between processes, but
each process's authority verifies every other's member certificate. The validity period is unbounded, because the keys
end with the job and the hosts' clocks may disagree.
"""

import datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

MEMBER: Final = "member.holdfast.invalid"
"""The name in every member's certificate."""
_AUTHORITY: Final = "authority.holdfast.invalid"
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_VALID_FROM: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_VALID_UNTIL: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)  # RFC 5280, 4.1.2.5: never


def derive(token: str) -> tuple[bytes, bytes, bytes]:
    """Return the authority's certificate, a member's certificate and that member's private key, all as PEM."""
    authority_key, member_key = _key(token, _AUTHORITY), _key(token, MEMBER)
    signs_certificates = x509.KeyUsage(False, False, False, False, False, True, False, False, False)
    authority = (
        _certificate(_AUTHORITY, authority_key, authority_key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(signs_certificates, critical=True)
    )
    member = _certificate(MEMBER, member_key, authority_key).add_extension(
        x509.SubjectAlternativeName([x509.DNSName(MEMBER)]), critical=False
    )
    pem = serialization.Encoding.PEM
    return (
        authority.sign(authority_key, hashes.SHA256()).public_bytes(pem),
        member.sign(authority_key, hashes.SHA256()).public_bytes(pem),
        member_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )


def _key(token: str, name: str) -> ec.EllipticCurvePrivateKey:
    """Derive a key with the "extra random bits" method of FIPS 186-5, A.2.1."""
    bits = HKDF(hashes.SHA256(), 48, salt=None, info=name.encode()).derive(token.encode(errors="surrogateescape"))
    return ec.derive_private_key(int.from_bytes(bits) % (_P256_ORDER - 1) + 1, ec.SECP256R1())


def _certificate(
    name: str, key: ec.EllipticCurvePrivateKey, issuer_key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    subject, issuer = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, one)]) for one in (name, _AUTHORITY))
    return (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
