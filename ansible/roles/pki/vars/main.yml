# Where a host keeps secrets. It depends on `pki_systemd`, the output of `systemctl --version`.
---
# Where systemd reads encrypted credentials, and where they are on a host that cannot encrypt them.
pki_credstore: /etc/credstore.encrypted
pki_plain: /etc/izar/credentials/{{ pki_role }}

pki_version: "{{ pki_systemd.stdout.split()[1] }}"
pki_delivery: >-
  {{ pki_credentials if pki_credentials != 'auto' else
  'encrypted' if pki_version | int >= 250 else 'loaded' if pki_version | int >= 247 else 'files' }}
pki_encrypts: "{{ pki_delivery == 'encrypted' }}"
# PCR 7 measures Secure Boot. PCR 16 is zero after every boot, so it stands for none: with an empty list, systemd 252 encrypts a
# secret that it then cannot decrypt.
pki_pcr: "{{ pki_seal_to_secure_boot | bool | ternary(7, 16) }}"
pki_store: "{{ pki_credstore if pki_encrypts else pki_plain }}"
# The field of a secret that names its file there.
pki_named_by: "{{ 'file' if pki_encrypts else 'name' }}"
# The units name credentials without a folder, which works from systemd 251 on.
pki_needs_drop_in: "{{ not pki_encrypts or pki_version | int < 251 }}"
pki_drop_in: /etc/systemd/system/izar-{{ pki_role }}.service.d/credentials.conf
