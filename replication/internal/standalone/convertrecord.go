package standalone

import (
	"bytes"
	"fmt"

	"kvd/lsm"
	"kvd/replication/fields"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// ConversionKey is the storage key of the stateRecord.
var ConversionKey = []byte{replica.MetaPrefix, 'c'}

// stateRecord is the stored state that every write must respect: the progress of a conversion, and
// the bucket rules. It is absent if there is no conversion and the rules are DefaultRules.
//
//	'm' 'c'   node ID as a field | phase | cursor as a field [| rules as a field, in text form]
//
// The rules share this record because every release with the object layout rejects writes and
// conversions if it cannot decode the record, but still reads the data correctly. A release without
// rules would ignore a separate record, write the keys of a linearizable bucket without versions,
// and convert them in the wrong form. A new application ID would not stop "kvd restore --running"
// of release ac710e0, which takes an unknown layout for the plain one.
type stateRecord struct {
	self   ring.NodeID // "" if there is no conversion
	phase  phase
	cursor []byte      // the last key copied
	rules  *ring.Rules // nil for DefaultRules
}

func (r stateRecord) encode() []byte {
	b := append(fields.AppendField(nil, []byte(r.self)), byte(r.phase))
	b = fields.AppendField(b, r.cursor)
	if r.rules != nil {
		b = fields.AppendField(b, []byte(r.rules.String()))
	}
	return b
}

// saveTo adds the write that stores r to b.
func (r stateRecord) saveTo(b *lsm.Batch) {
	if r.self == "" && r.rules == nil {
		b.Delete(ConversionKey)
	} else {
		b.Put(ConversionKey, r.encode())
	}
}

// decodeStateRecord decodes b. With an error, it returns the fields that it could decode.
func decodeStateRecord(b []byte) (r stateRecord, err error) {
	d := fields.Decoder{Rest: b}
	r.self = ring.NodeID(d.Field())
	r.phase = phase(d.Byte())
	r.cursor = bytes.Clone(d.Field())
	if len(d.Rest) > 0 {
		rules, err := ring.CheckRules(string(d.Field()))
		if err == nil && rules.Rule(ring.Atomic).Policy == version.Linearizable {
			r.rules = &rules
		} else {
			d.Fail("invalid rules")
		}
	}
	if d.Reason != "" || len(d.Rest) > 0 || r.self == "" && r.rules == nil || r.phase >= numPhases {
		err = fmt.Errorf("cannot decode the record of the bucket rules and of the conversion to a "+
			"cluster: %x", b)
	}
	return r, err
}
