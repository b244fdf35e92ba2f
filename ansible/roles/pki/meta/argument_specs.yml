# Certificates and secrets of a node.
---
argument_specs:
  main: &pki
    short_description: Certificates and secrets of a node
    options:
      pki_role:
        type: str
        choices:
          - controller
          - agent
        description: The role of the node.
      pki_api_hosts:
        type: list
        elements: str
        description: Names and addresses at which clients reach this controller; the first must be its own.
      pki_external:
        type: bool
        description: Whether your own CA issues the certificates; then all the files must exist.
      pki_ca_file:
        type: path
        description: The CA's certificate on the control node.
      pki_node_cert_file:
        type: path
        description: The node's certificate on the control node.
      pki_node_key_file:
        type: path
        description: The node's key on the control node.
      pki_api_cert_file:
        type: path
        description: The certificate that API clients see, on the control node.
      pki_api_key_file:
        type: path
        description: The private key of that certificate.
      pki_pepper:
        type: str
        no_log: true
        description: The key for the hashes of API keys; 64 hexadecimal digits.
      pki_master_key:
        type: str
        no_log: true
        description: Wraps tenants' keys; 64 hexadecimal digits.
      pki_replace_secrets:
        type: bool
        description: Whether to replace the secrets that controllers use.
      pki_renew:
        type: bool
        description: Whether to issue new certificates even if there are some.
      pki_seal_with:
        type: str
        choices:
          - auto
          - host
          - tpm2
          - host+tpm2
        description: How systemd-creds encrypts keys.
      pki_seal_to_secure_boot:
        type: bool
        description: Whether to bind keys to the state of Secure Boot (the TPM's PCR 7).
      pki_credentials:
        type: str
        choices:
          - auto
          - encrypted
          - loaded
          - files
        description: How daemons get their secrets. By default, in the safest way that the host's systemd supports.
  authority: *pki
  preflight: *pki
  unbind: *pki
  existing: *pki
