package gate

import (
	"context"

	"kvd/replication/access"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// check returns nil if the caller may make a request.
type check func(s *access.Session, req []byte) error

// rule says how requests of one kind are authorized. The zero rule denies them.
type rule struct {
	// check decides a request that is then executed unchanged, and is not audited.
	check check
	// isData lets such a request take the transport's fast paths.
	isData bool
	// mayWrite makes a change of the users wait for the request; see access.Admission.
	mayWrite bool
	// serve replaces check. It authorizes the request and executes it.
	serve func(c *conn, ctx context.Context, req, dst []byte) ([]byte, error)
}

var rules = [wire.Kinds]rule{
	0:             unknownKind,
	wire.KindPing: {serve: (*conn).servePing},

	wire.KindGet:        {check: checkBasic, isData: true},
	wire.KindPut:        {check: checkBasic, isData: true, mayWrite: true},
	wire.KindDelete:     {check: checkBasic, isData: true, mayWrite: true},
	wire.KindApply:      {check: checkWrites, isData: true, mayWrite: true},
	wire.KindScan:       {check: checkBasic},
	wire.KindRead:       {check: checkOp, isData: true},
	wire.KindWrite:      {check: checkOp, isData: true, mayWrite: true},
	wire.KindChange:     {check: checkOp, isData: true, mayWrite: true},
	wire.KindBatch:      {check: checkWrites, isData: true, mayWrite: true},
	wire.KindTransact:   {check: checkTxn, isData: true, mayWrite: true},
	wire.KindPage:       {check: checkOp},
	wire.KindExplain:    {check: checkOp},
	wire.KindDigest:     {check: checkDigest},
	wire.KindJournal:    {check: checkOp},
	wire.KindAwait:      {serve: (*conn).serveAwait},
	wire.KindSnapshot:   {serve: (*conn).serveSnapshot},
	wire.KindMultiRead:  {serve: (*conn).serveMulti},
	wire.KindMultiWrite: {serve: (*conn).serveMulti, mayWrite: true},

	wire.KindRing:   {check: anyUser},
	wire.KindStatus: {serve: (*conn).serveStatus},

	wire.KindFlush:      {serve: (*conn).serveMaintenance},
	wire.KindCompact:    {serve: (*conn).serveMaintenance},
	wire.KindCheckpoint: {serve: (*conn).serveMaintenance},
	wire.KindScrub:      {serve: (*conn).serveMaintenance},
	wire.KindBackup:     {serve: (*conn).serveMaintenance},
	wire.KindMembers:    {serve: (*conn).serveMembers},
	wire.KindUsers:      {serve: (*conn).serveUsers},

	wire.KindInvoke: {serve: (*conn).serveInvoke},
}

var unknownKind = rule{serve: (*conn).serveUnknown}

func ruleOf(req []byte) *rule {
	if len(req) == 0 || req[0] >= wire.Kinds {
		return &unknownKind
	}
	return &rules[req[0]]
}

// memberCommands has the name in the audit log of each change in a KindMembers request. All need an
// administrator. A request without a change lists the members, and needs only a user.
var memberCommands = map[ring.Verb]string{
	ring.Join:       "node join",
	ring.Drain:      "node drain",
	ring.Remove:     "node remove",
	ring.Replace:    "node replace",
	ring.Set:        "node set",
	ring.Replicas:   "node replicas",
	ring.Pause:      "node pause",
	ring.Resume:     "node resume",
	ring.Keep:       "node keep",
	ring.Abort:      "node abort",
	ring.Convert:    "node convert",
	ring.Configure:  "node settings",
	ring.Recover:    "node recover",
	ring.AcceptLoss: "node accept-loss",
	ring.Buckets:    "bucket set-all",
	ring.Bucket:     "bucket set",
	ring.Holding:    "bucket count",
}

// userCommands is the same for the changes in a KindUsers request. Listing users also needs an
// administrator. Callers may ask who they are themselves.
var userCommands = map[access.Action]string{
	access.AddUsers:     "user add",
	access.RemoveUser:   "user rm",
	access.GrantRights:  "user grant",
	access.RevokeRights: "user revoke",
	access.RotateToken:  "user rotate",
	access.Enable:       "auth enable",
	access.Disable:      "auth disable",
	access.Reset:        "auth reset",
}
