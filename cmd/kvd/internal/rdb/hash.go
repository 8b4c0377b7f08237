package rdb

import (
	"errors"
	"slices"
	"strconv"
)

// Two families of encodings hold what may be an ordinary hash. One has an expiry time for each
// field, and a server keeps it after the last TTL is gone. In the other, hashes with the same field
// names share a template, which the file lists before its keys.

var errFieldTTL = errors.New("a field has a TTL")

// plainHash converts the elements of such a hash to alternating names and values. It returns
// errFieldTTL if a field has yet to expire.
func (s *scanner) plainHash(code byte, elements [][]byte) ([][]byte, error) {
	binaryTime := func(b []byte) (int64, error) { return int64(littleEndian(b)), nil }
	switch {
	case s.isValkey:
		return s.lastingFields(elements, 2, binaryTime)
	case code == 22:
		return s.lastingFields(elements, 0, binaryTime)
	case code == 24: // the earliest expiry time comes first, and has the offset 1
		earliest := littleEndian(elements[0])
		return s.lastingFields(elements[1:], 0, func(b []byte) (int64, error) {
			if offset := littleEndian(b); offset > 0 {
				return int64(earliest + offset - 1), nil
			}
			return 0, nil
		})
	case code == 23, code == 25:
		return s.lastingFields(elements, 2, func(b []byte) (int64, error) {
			return strconv.ParseInt(string(b), 10, 64)
		})
	}
	return s.withTemplateNames(elements)
}

// lastingFields returns the names and values of the fields without a TTL. Each field has three
// elements, of which the one at timeAt is its expiry time. That is 0 in Redis and -1 in Valkey for
// a field without a TTL.
func (s *scanner) lastingFields(elements [][]byte, timeAt int,
	parseTime func([]byte) (int64, error)) (lasting [][]byte, _ error) {
	if len(elements)%3 != 0 {
		return nil, errors.New("a field has no expiry time")
	}
	for field := range slices.Chunk(elements, 3) {
		switch end, err := parseTime(field[timeAt]); {
		case err != nil:
			return nil, errors.New("an expiry time is not a number")
		case end <= 0:
			lasting = append(append(lasting, field[:timeAt]...), field[timeAt+1:]...)
		case end > s.now:
			return nil, errFieldTTL
		}
	}
	return lasting, nil
}

// template has the field names of hashes.
type template struct {
	count uint64
	names [][]byte // nil if they were skipped, or are too large
}

// readTemplate reads a template. Its names are decoded only if keep is set. All templates
// count toward the memory of each record.
func (s *scanner) readTemplate(keep bool) {
	id := s.length()
	t := template{count: s.length()}
	s.size = s.templateBytes
	if !s.admit(0) {
		s.fail("the hash templates need more than %d bytes", s.maxSize)
	}
	s.templateBytes = s.size

	for i := uint64(0); i < t.count && s.err == nil; i++ {
		var name [][]byte
		if name, keep = s.read("s", keep); keep {
			t.names = append(t.names, name[0])
		}
	}
	if keep {
		s.templateBytes = s.size
	} else {
		t.names = nil
	}
	s.templates[id] = t
}

// readTemplateValues implements the letter H of a layout.
func (s *scanner) readTemplateValues() {
	id := s.length()
	t, ok := s.templates[id]
	if !ok {
		s.fail("a hash has the unknown template %d", id)
	}
	s.keep(strconv.AppendUint(nil, id, 10)...)
	for i := uint64(0); i < t.count && s.err == nil; i++ {
		s.readString()
	}
}

// withTemplateNames converts the ID of a template and its values to alternating names and values.
func (s *scanner) withTemplateNames(elements [][]byte) (fields [][]byte, _ error) {
	if len(elements) == 0 {
		return nil, errors.New("it has no template")
	}
	id, err := strconv.ParseUint(string(elements[0]), 10, 64)
	values := elements[1:]
	t, ok := s.templates[id]
	switch {
	case err != nil || !ok || t.count != uint64(len(values)):
		return nil, errors.New("it matches no template")
	case len(t.names) != len(values):
		s.refuseRecord()
		return nil, errNotAdmitted
	}

	for i, value := range values {
		fields = append(fields, t.names[i], value)
	}
	return fields, nil
}
