package frontend

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// ParseLifetime parses a TTL such as 90s, 12h, 7d, or a number of seconds.
func ParseLifetime(s string) (time.Duration, error) {
	d, err := time.ParseDuration(s)
	for unit, size := range map[string]time.Duration{"d": 24 * time.Hour, "": time.Second} {
		n, parseErr := strconv.ParseInt(strings.TrimSuffix(s, unit), 10, 64)
		isTooLarge := errors.Is(parseErr, strconv.ErrRange) && n > 0
		if (parseErr != nil && !isTooLarge) || !strings.HasSuffix(s, unit) {
			continue
		}
		if limit := math.MaxInt64 / int64(size); n > limit {
			return 0, fmt.Errorf("must be at most %d%s", limit, unit)
		}
		d = time.Duration(max(n, 0)) * size
		err = nil
	}

	switch {
	case err != nil:
		return 0, errors.New("must be a duration such as 90s, 12h or 7d")
	case d <= 0:
		return 0, errors.New("must be greater than 0")
	}
	return d, nil
}
