"""Takes the place of cert-manager: signs what the `Certificate`s of the chart ask for."""

import base64
import json
from pathlib import Path

from release import get, kubectl
from support import run

USAGES = {
    "keyUsage": {"digital signature": "digitalSignature", "cert sign": "keyCertSign", "crl sign": "cRLSign"},
    "extendedKeyUsage": {"server auth": "serverAuth", "client auth": "clientAuth"},
}
NAMES = {"dnsNames": "DNS", "ipAddresses": "IP", "uris": "URI"}


def issue_all():
    """A further call renews each certificate, also those of the CAs."""
    certificates = [each["spec"] for each in get("certificates")["items"]]
    for spec in sorted(certificates, key=lambda spec: not spec.get("isCA")):
        issuer, name = get("issuer", spec["issuerRef"]["name"])["spec"], spec["secretName"]
        authority = name if "selfSigned" in issuer else issuer["ca"]["secretName"]
        former = get("secret", name)
        write_key(spec["privateKey"], name, former)
        sign(spec, name, authority)
        files = {"tls.crt": f"{name}.crt", "tls.key": f"{name}.key", "ca.crt": f"{authority}.crt"}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": "kubernetes.io/tls"}
        secret["stringData"] = {key: Path(file).read_text() for key, file in files.items()}
        kubectl("replace" if former else "create", "-f-", input=json.dumps(secret))


def write_key(key, name, former_secret):
    assert key["algorithm"] == "ECDSA"
    if former_secret and key.get("rotationPolicy") == "Never":
        Path(f"{name}.key").write_bytes(base64.b64decode(former_secret["data"]["tls.key"]))
    else:
        run("openssl", "ecparam", "-genkey", "-noout", "-name", f"P-{key['size']}", "-out", f"{name}.key")


def sign(spec, name, authority):
    extensions = {kind: [known[usage] for usage in spec["usages"] if usage in known] for kind, known in USAGES.items()}
    extensions["subjectAltName"] = [f"{kind}:{each}" for field, kind in NAMES.items() for each in spec.get(field, [])]
    extensions["basicConstraints"] = ["critical", f"CA:{str(spec.get('isCA', False)).upper()}"]
    flags = [f"-addext={kind}={','.join(values)}" for kind, values in extensions.items() if values]
    flags += [f"-subj=/CN={spec['commonName']}", f"-days={int(spec['duration'].removesuffix('h')) // 24}"]
    if authority != name:
        flags += [f"-CA={authority}.crt", f"-CAkey={authority}.key"]
    run("openssl", "req", "-x509", "-new", "-key", f"{name}.key", "-out", f"{name}.crt", *flags)
