"""Prefork: ranks and engines of a CPU run start as forks of a process that has done their imports."""
