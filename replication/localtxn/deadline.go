package localtxn

import (
	"errors"
	"time"
)

// MaxLockTime is how long the function of an update may run. All other updates wait meanwhile, and
// must still have time for their own work afterwards.
const MaxLockTime = 5 * time.Second

// ErrTooSlow is the error of each step that runs after MaxLockTime.
var ErrTooSlow = errors.New("the transaction has exceeded its time limit of 5 seconds, during " +
	"which other writes wait: split it up")
