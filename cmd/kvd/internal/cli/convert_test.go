package cli

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// convertingNode refuses a conversion, and tells how long it would have had to find that out.
type convertingNode struct {
	*node.Node
	had atomic.Int64 // nanoseconds
}

func (n *convertingNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if wire.Kind(req[0]) != wire.KindMembers {
		return n.Node.Call(ctx, req, dst)
	}
	deadline, _ := ctx.Deadline()
	n.had.Store(int64(time.Until(deadline)))
	return wire.AppendOpError(dst, &ring.ChangeError{Reason: "it is a test"}), nil
}

// A node reads all its pairs before a conversion starts, so that request must not be bound by
// --timeout. Otherwise a large node could never be converted.
func TestConversionOutlastsTimeout(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close() // it is in memory
	identity, err := netquic.EnsureIdentity(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	server, err := netquic.Listen("127.0.0.1:0", netquic.Options{Identity: identity})
	if err != nil {
		t.Fatal(err)
	}
	defer server.Shutdown(context.Background()) // no client is connected any more
	n := &convertingNode{Node: node.New(db, node.Options{})}
	go server.Serve(t.Context(), n) // until then
	env := &Env{Stderr: io.Discard, Client: ClientSettings{Addr: server.Addr().String(),
		pin: identity.Pin().String(), Timeout: 20 * time.Second}}
	_, err = env.ConvertToCluster(t.Context(), true)
	had := time.Duration(n.had.Load())
	if _, isRefused := errors.AsType[*ring.ChangeError](err); !isRefused || had < time.Hour {
		t.Errorf("the node had %v to look at its pairs: %v", had, err)
	}
}
