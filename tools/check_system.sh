#!/bin/sh
# Refuse a system for which requirements-cpu.lock has no wheels, before `make env` downloads anything.
system=$(uname -sm)
glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null)
minor=${glibc#glibc 2.}
case $system in
    "Linux x86_64" | "Linux aarch64") [ -n "$glibc" ] && [ "${minor%%.*}" -ge 31 ] && exit 0 ;;
esac
echo "megarl needs Linux on x86-64 or Arm with glibc 2.31 or later, but this is $system with ${glibc:-no glibc}:" \
    "use a container, such as Docker's python:3.14"
exit 1
