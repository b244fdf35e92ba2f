# Requirements for a host.
---
# Free space that /opt and /var/lib need, in MiB.
base_free_mib: 2048
# Seconds by which a host's clock may differ from the control node's. This includes the time to ask the host.
base_clock_s: 10
# Whether to refuse hosts that run another version (site.yml does, upgrade.yml does not).
base_same_version: true
# Whether to check that the other hosts reach a new controller's ports, and that agents reach each other.
base_check_firewall: true
