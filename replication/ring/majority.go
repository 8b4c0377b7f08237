package ring

import "errors"

// ErrNoMajority means that too few voters responded. The change was not made, and never will be.
// The CLI, including released versions, matches the last four words of the message.
var ErrNoMajority = errors.New("nothing was changed: too few voters answer") // wire value
