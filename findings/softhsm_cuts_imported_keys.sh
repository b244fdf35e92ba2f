#!/usr/bin/env bash
# SoftHSM 2.6.1 (Debian 12): `softhsm2-util --import --aes` reads the key file as a line of text. A valid 32-byte key that
# contains a newline or a zero byte, as about one random key in five does, is reported as imported, and cannot be used. A test
# setup that imports random keys therefore fails now and then.
#
#     no such byte: imported; encrypts
#     a newline: imported; MechanismInvalid
#     a zero: imported; MechanismInvalid
#
# Needs Debian 12's apt, and python3 with venv.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq {softhsm2,libsofthsm2}=2.6.1-2.1 2>/dev/null
for package in *.deb; do dpkg -x "$package" root; done
mkdir tokens
echo "directories.tokendir = $folder/tokens" >conf
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check python-pkcs11==0.10.1
SOFTHSM2_CONF=$folder/conf venv/bin/python - "$folder"/root/usr/lib/*/softhsm/libsofthsm2.so <<'PYTHON'
import pathlib, subprocess, sys
import pkcs11

def util(*words):
    subprocess.run(["root/usr/bin/softhsm2-util", "--module", sys.argv[1], "--pin", "1234", *words], check=True, capture_output=True)

util("--init-token", "--free", "--label", "t", "--so-pin", "5678")
keys = {"no such byte": b"k", "a newline": b"\n", "a zero": b"\0"}
for number, (label, byte) in enumerate(keys.items()):
    pathlib.Path("key").write_bytes(b"k" * 28 + byte + b"k" * 3)
    util("--import", "key", "--aes", "--token", "t", "--label", label, "--id", f"0{number}")

session = pkcs11.lib(sys.argv[1]).get_token(token_label="t").open(user_pin="1234")
seen = []
for label in keys:
    try:
        session.get_key(label=label).encrypt(bytes(16), mechanism=pkcs11.Mechanism.AES_ECB)
        seen.append("encrypts")
    except pkcs11.PKCS11Error as error:
        seen.append(type(error).__name__)
    print(f"{label}: imported; {seen[-1]}")
assert seen == ["encrypts", "MechanismInvalid", "MechanismInvalid"], "another behaviour"
PYTHON
