package frontend

import (
	"time"

	"kvd/replication/client"
)

// ExpiryOf returns the expiry time of value i, or the zero time if it does not expire.
func ExpiryOf(v client.Values, i int) time.Time {
	if v.Expires == nil {
		return time.Time{}
	}
	return v.Expires[i]
}
