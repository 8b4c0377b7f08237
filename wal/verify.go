package wal

import (
	"bytes"
	"fmt"
)

// VerifyHeader checks every byte of the header page of s, whereas a Reader needs only one valid
// copy. The page was synced before the file got its name, so any difference is corruption.
// VerifyHeader returns a *CorruptError with the offset of the corruption, or a read error.
func VerifyHeader(s Segment) error {
	r := &Reader{seg: s}
	page, err := r.view(0, min(HeaderBytes, max(s.Size, 0)))
	if err != nil {
		return err
	}

	h, err := parseHeader(page, s)
	if err != nil {
		return err
	}
	if len(page) < HeaderBytes {
		return &CorruptError{s.Number, s.Size, "the header page is truncated"}
	}

	want := headerPage(h)
	for at := 0; at < HeaderBytes; at += secondHeaderAt {
		if !bytes.Equal(page[at:at+headerCopyBytes], want[at:at+headerCopyBytes]) {
			return &CorruptError{s.Number, int64(at), fmt.Sprintf(
				"this header copy is corrupt; the copy at offset %d is intact", secondHeaderAt-at)}
		}
	}

	for at, b := range page {
		if b != want[at] {
			return &CorruptError{s.Number, int64(at), "nonzero padding in the header page"}
		}
	}
	return nil
}
