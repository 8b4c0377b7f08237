#!/bin/bash
# Checks that libmemcached has for servers: see run. They wait 2 s for a response unless told
# otherwise, and to delete the keys of all clients before them can take longer on a busy machine.
memccapable -h "${MEMCACHED%:*}" -p "${MEMCACHED#*:}" -t 30 2>&1 | sed 's/^\(.*[a-z]\) *\[pass\]$/ok   \1/'
exit "${PIPESTATUS[0]}"
