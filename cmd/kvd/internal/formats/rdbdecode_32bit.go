//go:build 386 || arm || mips || mipsle

package formats

import (
	"errors"

	"github.com/hdt3213/rdb/model"
)

// canDecodeRDB is false because the library's decoder does not compile where an int has 32 bits.
const canDecodeRDB = false

type rdbDecoder struct{}

func (*rdbDecoder) decode(*rdbRecord) (model.RedisObject, error) {
	return nil, errors.ErrUnsupported
}
