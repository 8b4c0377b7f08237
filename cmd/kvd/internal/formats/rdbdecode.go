//go:build !(386 || arm || mips || mipsle)

package formats

import (
	"bufio"
	"bytes"
	"fmt"

	"github.com/hdt3213/rdb/core"
	"github.com/hdt3213/rdb/model"
)

const canDecodeRDB = true

// rdbDecoder decodes a record by presenting it to the library as a file with one key.
type rdbDecoder struct {
	file []byte
	in   *bufio.Reader
}

// decode returns a string or a hash. A key or value that the scanner has not kept becomes "".
func (d *rdbDecoder) decode(r *rdbRecord) (object model.RedisObject, err error) {
	const stringCode, emptyString = 0, "\x00"
	code, key, value := r.code, r.key, r.value
	if value == nil {
		code, value = stringCode, []byte(emptyString)
	}
	if key == nil {
		key = []byte(emptyString)
	}
	d.file = append(append(d.file[:0], "REDIS0009"...), code)
	d.file = append(append(append(d.file, key...), value...), rdbEnd)
	if d.in == nil {
		d.in = bufio.NewReader(nil)
	}
	d.in.Reset(bytes.NewReader(d.file))
	err = core.NewDecoder(d.in).Parse(func(o model.RedisObject) bool {
		object = o
		return false
	})
	if err != nil || object == nil {
		return nil, fmt.Errorf("%w: an invalid %s in database %d", errUndecodable, r.kind, r.db)
	}
	return object, nil
}
