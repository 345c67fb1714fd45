#!/bin/sh
# install_with_uv.sh VENV REQUIREMENTS: install pinned packages faster than pip does, from the index that pip uses.
# uv reads none of pip's settings, so pip runs afterwards, and installs whatever this has left.
settings=$("$1/bin/pip" config list)
case $settings in *.no-index=*) exit 0 ;; esac
index=${PIP_INDEX_URL:-$(echo "$settings" | sed -n "s/^\(global\|install\)\.index-url='\(.*\)'/\2/p" | tail -n 1)}
[ -z "$index" ] || export UV_DEFAULT_INDEX="$index"
"$1/bin/pip" install -q --no-deps "$(grep '^uv==' "$2")" || exit 0
"$1/bin/uv" pip install -q --python "$1" --no-deps --compile-bytecode -r "$2" 2>/dev/null \
    || echo "uv can't install the lock here; pip takes a few minutes longer"
