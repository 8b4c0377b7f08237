package gate

import (
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/wire"
)

// The checks in this file use the decoders of the node, so both find the same keys in a request. A
// request that they cannot decode is refused with the decoder's error. Except for checkTxn and
// checkSnapshot, they do not allocate when they allow a request. They do not decode the requests of
// callers who may do everything.

func anyUser(s *access.Session, _ []byte) error       { return s.AllowUser() }
func administrator(s *access.Session, _ []byte) error { return s.AllowAdmin() }

// needsKeys reports whether the decision depends on the keys of a request. If it does not, err is
// the decision.
func needsKeys(s *access.Session) (yes bool, err error) {
	if s.AllowsAll() {
		return false, nil
	}
	err = s.AllowUser()
	return err == nil, err
}

// checkBasic checks a get, put, delete or scan.
func checkBasic(s *access.Session, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}
	switch r, err := wire.DecodeRequest(req); {
	case err != nil:
		return err
	case r.Kind == wire.KindScan:
		return s.AllowRange(access.Read, r.Lower, r.Upper)
	case r.Kind == wire.KindGet:
		return s.Allow(access.Read, r.Key)
	default:
		return s.Allow(access.Write, r.Key)
	}
}

// checkOp checks a cluster request for one key or one range.
func checkOp(s *access.Session, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}

	switch op, err := wire.DecodeOp(req); {
	case err != nil:
		return err
	case op.NeedsWrite: // a page of a scan, before a range delete
		return s.AllowRange(access.Read|access.Write, op.Lower, op.Upper)
	case op.Kind == wire.KindPage:
		return s.AllowRange(access.Read, op.Lower, op.Upper)
	case op.IsCapture: // records the writes with the prefix op.Lower, for a mirror
		return s.AllowRange(access.Read, op.Lower, kv.AppendPrefixEnd(nil, op.Lower))
	case op.Kind == wire.KindJournal || op.Kind == wire.KindAwait: // the change feed of a prefix
		return s.AllowRange(access.Read, op.Key, kv.AppendPrefixEnd(nil, op.Key))
	default:
		return s.Allow(rightsOf(&op), op.Key)
	}
}

// rightsOf returns the rights that op needs on its key. A write needs Read too if its result
// depends on the stored value. That includes a write with a causal context: in a linearizable
// bucket the context is a condition, and a standalone node returns hashes of the remaining values.
func rightsOf(op *wire.Op) access.Right {
	switch {
	case op.Kind == wire.KindRead, op.Kind == wire.KindExplain:
		return access.Read
	case op.HasContext, op.Make.If != wire.Always, op.Make.Do == wire.DoAdd:
		return access.Read | access.Write
	}
	return access.Write
}

// checkTxn checks every key of a transaction. Hold delays other writers, so it needs Write. The
// result of an addition reveals the value, so it needs Read.
func checkTxn(s *access.Session, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}

	op, err := wire.DecodeOp(req)
	if err != nil {
		return err
	}

	read := access.Read
	if op.Txn.Hold {
		read |= access.Write
	}

	i := 0
	firstWrite := len(op.Txn.Checks) + len(op.Txn.Reads)
	for key := range op.Txn.Keys() {
		rights := read
		if i >= firstWrite {
			rights = access.Write
			if op.Txn.Writes[i-firstWrite].Add {
				rights |= access.Read
			}
		}
		if err := s.Allow(rights, key); err != nil {
			return err
		}
		i++
	}
	return nil
}

// checkSnapshot checks the range or the keys of a request for a snapshot. It does so for every
// read, so a user whose rights are revoked cannot continue to read a snapshot.
func checkSnapshot(s *access.Session, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}

	r, err := wire.DecodeSnapshotRequest(req)
	if err != nil {
		return err
	}
	if r.Step == wire.SnapshotOpen || r.Step == wire.SnapshotPage {
		return s.AllowRange(access.Read, r.Lower, r.Upper)
	}
	for _, key := range r.Keys {
		if err := s.Allow(access.Read, key); err != nil {
			return err
		}
	}
	return nil
}

// checkWrites checks every key of an apply or a batch.
func checkWrites(s *access.Session, req []byte) error { return checkKeys(s, access.Write, req) }

func checkDigest(s *access.Session, req []byte) error { return checkKeys(s, access.Read, req) }

func checkKeys(s *access.Session, r access.Right, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}
	return wire.EachKey(req, func(key []byte) error { return s.Allow(r, key) })
}

// checkMulti checks every element of a multi-key request.
func checkMulti(s *access.Session, req []byte) error {
	if yes, err := needsKeys(s); !yes {
		return err
	}
	return wire.EachRequest(req, func(element []byte) error { return checkElement(s, element) })
}

// checkElement checks a read, write or batch in a multi-key request.
func checkElement(s *access.Session, req []byte) error {
	if wire.Kind(req[0]) == wire.KindBatch {
		return checkWrites(s, req)
	}
	return checkOp(s, req)
}
