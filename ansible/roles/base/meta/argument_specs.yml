# Requirements for a host.
---
argument_specs:
  main: &base
    short_description: The release, its users and folders
    options:
      base_free_mib:
        type: int
        description: Free space that /opt and /var/lib need, in MiB.
      base_clock_s:
        type: int
        description: Seconds by which a host's clock may differ from the control node's.
      base_same_version:
        type: bool
        description: Whether to refuse hosts that run another version.
      base_check_firewall:
        type: bool
        description: Whether to check that the other hosts reach a new controller's ports.
  preflight: *base
