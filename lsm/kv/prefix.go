package kv

// AppendPrefixEnd appends to dst the smallest key that is greater than all keys with the prefix,
// which is the exclusive upper bound of a scan or a range deletion. If there is no such key,
// because the prefix is empty or has only 0xff bytes, it returns dst unchanged.
func AppendPrefixEnd(dst, prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			dst = append(dst, prefix[:i+1]...)
			dst[len(dst)-1]++
			break
		}
	}
	return dst
}
