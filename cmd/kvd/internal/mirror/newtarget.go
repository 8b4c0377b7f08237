package mirror

import (
	"context"
	"errors"
	"fmt"

	"kvd/replication/client"
)

var errTargetReplaced = fmt.Errorf("%w: another node has replaced the target; start the mirror "+
	"again if that is intended", client.ErrOtherCluster)

// checkNewTarget lets the mirror continue with a target that has been restored, recovered or
// converted, but not overwrite an unrelated standalone node. The client refuses another cluster.
//
// The arguments are the identity of the target in the record and its present one; see
// side.identify. If they name different clusters, the request for the ring tells the cases apart:
// it fails with client.ErrNoCluster on a standalone node.
func (m *mirror) checkNewTarget(ctx context.Context, recorded, present string) error {
	if clusterOf(recorded) == clusterOf(present) {
		return nil
	}
	_, err := m.target.Ring(ctx)
	if errors.Is(err, client.ErrNoCluster) {
		return errTargetReplaced
	}
	return err
}
