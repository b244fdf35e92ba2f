# Variables about the cluster.
---
argument_specs:
  main:
    short_description: Variables about the cluster
    options:
      cluster_id:
        type: str
        required: true
        description: The cluster's name, the same at all sites.
      cluster_site:
        type: str
        required: true
        description: The site that this host belongs to. Each site has one, three, five or seven controllers.
      cluster_node:
        type: str
        description: The node's name in the cluster; it must be unique.
      cluster_address:
        type: str
        description: The node's IP address for other nodes.
      cluster_quic_port:
        type: int
        description: The controllers' port for other nodes.
      cluster_partner_port:
        type: int
        description: The controllers' UDP port for the other site.
      cluster_spread_port:
        type: int
        description: The agents' UDP port for each other.
      cluster_files:
        type: path
        description: The release, unpacked on the control node.
      cluster_release:
        type: path
        description: The release's tarball on the control node. A host of another architecture gets its own from the same folder.
      cluster_allowed_signers:
        type: path
        description: The keys that the site trusts to sign releases.
      cluster_pki_dir:
        type: path
        description: The CA's folder on the control node.
      cluster_next_pepper:
        type: str
        no_log: true
        description: The new pepper, which controllers accept before it becomes pki_pepper; 64 hexadecimal digits.
      cluster_previous_pepper:
        type: str
        no_log: true
        description: The old pepper, which controllers still accept.
      cluster_peppers_beside:
        type: list
        elements: str
        description: Names of the peppers that controllers accept besides the current one.
      cluster_next_master_key:
        type: str
        no_log: true
        description: The new master key, which controllers accept before it becomes pki_master_key; 64 hexadecimal digits.
      cluster_previous_master_key:
        type: str
        no_log: true
        description: The old master key, until stored data has moved to the new one.
      cluster_master_keys_beside:
        type: list
        elements: str
        description: Names of the master keys that controllers accept besides the current one.
