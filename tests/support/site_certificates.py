"""A certificate authority such as a site has, for the tests of --tls-cert."""

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PEM = serialization.Encoding.PEM
DAY = datetime.timedelta(days=1)


class Authority:
    """Issues certificates into a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._key = folder, ec.generate_private_key(ec.SECP256R1())
        folder.mkdir(parents=True, exist_ok=True)
        own = self._sign("site", self._key, DAY, x509.BasicConstraints(ca=True, path_length=None))
        (folder / "ca.pem").write_bytes(own)

    def issue(self, name: str, *, valid_for=DAY, usage=()) -> dict[str, str]:
        """Write a certificate for an address or a name, and return the variables that select it."""
        key = ec.generate_private_key(ec.SECP256R1())
        held = x509.IPAddress(ipaddress.ip_address(name)) if name[0].isdigit() else x509.DNSName(name)
        extensions = [x509.SubjectAlternativeName([held]), *([x509.ExtendedKeyUsage(usage)] if usage else [])]
        paths = {"CERT": self.folder / f"{name}.pem", "KEY": self.folder / f"{name}.key", "CA": self.folder / "ca.pem"}
        paths["CERT"].write_bytes(self._sign(name, key, valid_for, *extensions))
        paths["KEY"].write_bytes(
            key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        return {f"HOLDFAST_TLS_{kind}": str(path) for kind, path in paths.items()}

    def _sign(self, name, key, valid_for, *extensions) -> bytes:
        issuer, subject = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, one)]) for one in ("site", name))
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer, subject, key.public_key(), x509.random_serial_number(), now - 2 * DAY, now + valid_for
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(PEM)
