package cli

import (
	"errors"
	"math"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
)

// ByteSize is a flag for a number of bytes: 65536, 64KiB, 64MiB, 1GiB, or decimal 64MB.
type ByteSize int64

// Set passes only the unit to humanize.ParseBytes, which would round a large number to a float64
// and read "1,5GiB" as 15 GiB. A unit must end in B, because "64M" is binary in many other tools.
func (s *ByteSize) Set(text string) error {
	number := strings.TrimRight(text, "KMGTkiB")
	n, err := strconv.ParseInt(strings.TrimSpace(number), 10, 64)
	unit, unitErr := humanize.ParseBytes("1" + text[len(number):])
	hasClearUnit := unitErr == nil && (unit <= 1 || strings.HasSuffix(text, "B"))
	if err != nil || !hasClearUnit || n < 0 || n > math.MaxInt64/int64(unit) {
		return errors.New("must be a size such as 64MiB")
	}
	*s = ByteSize(n * int64(unit))
	return nil
}

// String is exact, so that Set accepts the result as the same size.
func (s *ByteSize) String() string {
	n := int64(*s)
	units := []string{"", "KiB", "MiB", "GiB", "TiB"}
	for n != 0 && n%1024 == 0 && len(units) > 1 {
		n = n / 1024
		units = units[1:]
	}
	return strconv.FormatInt(n, 10) + units[0]
}

func (s *ByteSize) Type() string { return "size" }
