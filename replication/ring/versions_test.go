package ring

import (
	"errors"
	"strings"
	"testing"
)

// The setting passed its limit with the 256th loss, and the range of JSON numbers with the 512th.
func TestAcceptedLossesEndInARefusal(t *testing.T) {
	topo := withRecordedDisks(t, 3, 3)
	for losses := 0; ; losses++ {
		topo.Losses.Flip(0)
		next, err := topo.With(Change{Do: AcceptLoss})
		if err != nil {
			_, isRefusal := errors.AsType[*ChangeError](err)
			if !isRefusal || !strings.Contains(err.Error(), "new cluster") || losses < 3000 {
				t.Errorf("after %d losses: %v", losses, err)
			}
			return
		}
		before, after := topo.Settings.VersionsAbove(), next.Settings.VersionsAbove()
		if after > maxVersionsAbove || after < SkipRounds(before, 1<<16) {
			t.Fatalf("loss %d goes from version %d to %d", losses, before, after)
		}
		topo = next
	}
}
