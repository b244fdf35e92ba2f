"""The kit's steps, one in each module. `schedule.py` decides when each runs."""
