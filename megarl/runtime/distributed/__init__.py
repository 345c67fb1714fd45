"""This process as a rank: rendezvous, the network and the watchdog."""
