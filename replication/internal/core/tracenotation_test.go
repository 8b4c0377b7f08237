package core_test

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// notation formats the messages and the writes of a trace that is about one partition. It leaves
// out timestamps and IDs, and numbers the hashes, because those change with unrelated code.
type notation struct {
	cluster *sim.Cluster
	part    ring.Partition

	hashes    []uint64            // in the order of their first appearance
	forwarded map[uint64]*wire.Op // by message ID
}

func newNotation(s *sim.Cluster, key string) notation {
	return notation{cluster: s, part: ring.PartitionOf([]byte(key)), forwarded: map[uint64]*wire.Op{}}
}

// list joins the items that are not empty.
func list(items ...string) string {
	return strings.Join(slices.DeleteFunc(items, func(s string) bool { return s == "" }), ", ")
}

func when(condition bool, format string, args ...any) string {
	if !condition {
		return ""
	}
	return fmt.Sprintf(format, args...)
}

func each[T any](items []T, format func(T) string) (all []string) {
	for _, item := range items {
		all = append(all, format(item))
	}
	return all
}

func (f *notation) hash(h uint64) string {
	if h == 0 {
		return "none"
	}
	if !slices.Contains(f.hashes, h) {
		f.hashes = append(f.hashes, h)
	}
	return fmt.Sprint("#", slices.Index(f.hashes, h)+1)
}

func (f *notation) node(number uint32) string {
	i := slices.IndexFunc(f.cluster.Nodes, func(n *sim.Node) bool { return n.ID.Number() == number })
	return f.cluster.Nodes[i].Name
}

// Values and clocks

func (f *notation) dot(d version.Dot) string {
	return fmt.Sprintf("%s:%d", f.node(d.Actor.Node()), d.Seq)
}

func (f *notation) clock(c version.Clock) string {
	return "{" + strings.Join(slices.Sorted(slices.Values(each(c, f.dot))), " ") + "}"
}

func (f *notation) context(key, context []byte) string {
	clock, _, err := version.DecodeContext(context, sim.ClusterID, key)
	return "context " + f.clock(must(clock, err))
}

func (f *notation) object(key, encoded []byte) string {
	o := must(version.DecodeObject(encoded))
	if r, isRecord := cas.RecordOf(o); isRecord {
		return record(key, r)
	}

	siblings := each(o.Siblings, func(s version.Sibling) string {
		return value(s.Value, s.Tombstone) + "@" + f.dot(s.Dot)
	})
	slices.Sort(siblings)
	return fmt.Sprintf("%s = %s %s", key, strings.Join(siblings, " "), f.clock(o.Clock))
}

func record(key []byte, r cas.Record) string {
	if r.At == 0 {
		return fmt.Sprintf("%s has no record", key)
	}
	if cas.IsCommitKey(key) {
		return commitRecord(key, r)
	}
	return fmt.Sprintf("%s = %s v%v%s", key, value(r.Value, r.Deleted), r.Version,
		when(r.At != r.Version, " proposed again at %v", r.At))
}

func commitRecord(key []byte, r cas.Record) string {
	c := must(cas.DecodeCommit(r.Value))
	entries := func(all []cas.CommitEntry) string {
		return list(each(all, func(e cas.CommitEntry) string { return record(e.Key, e.Record) })...)
	}
	intents := each(c.Intents, func(in cas.Intent) string {
		return fmt.Sprintf("intent (%s) with home %d", entries(in.Writes), in.Home)
	})
	marks := each(c.Marks, func(m cas.Mark) string { return fmt.Sprint("mark for ", m.Parts) })
	return fmt.Sprintf("commit record %d: %s", ring.PartitionOf(key),
		cmp.Or(list(entries(c.Entries), list(intents...), list(marks...)), "empty"))
}

func value(v []byte, isTombstone bool) string {
	if isTombstone {
		return "tombstone"
	}
	return fmt.Sprintf("%q", v)
}

func (f *notation) entries(entries []replica.Entry) string {
	return list(each(entries, func(e replica.Entry) string {
		if e.Object == nil {
			return fmt.Sprintf("%s with digest %s", e.Key, f.hash(e.Digest))
		}
		return f.object(e.Key, e.Object)
	})...)
}

// Clients

func (f *notation) request(op *wire.Op) (kind, fields string) {
	key := string(op.Key)
	switch op.Kind {
	case wire.KindRead:
		return "get", key
	case wire.KindTransact:
		return transaction(op.Txn)
	case wire.KindChange:
		return "put", list(key+" = "+value(op.Make.Value, false), when(op.Make.At == 0, "if absent"),
			when(op.Make.At != 0, "if v%v", cas.At(op.Make.At)))
	}

	context := ""
	if op.HasContext {
		context = f.context(op.Key, op.Context)
	}
	if op.Tombstone {
		return "delete", list(key, context)
	}
	return "put", list(key+" = "+value(op.Value, false), context)
}

var stepKinds = map[wire.StepKind]string{wire.Prepare: "Prepare", wire.Commit: "Commit", wire.Abort: "Abort",
	wire.Settle: "Settle"}

func transaction(t *wire.Txn) (kind, fields string) {
	fields = list(each(t.Writes, func(w wire.TxnWrite) string {
		return fmt.Sprintf("%s = %s", w.Key, value(w.Value, w.Delete))
	})...)
	if t.Step == nil {
		return "transact", fields
	}
	return stepKinds[t.Step.Kind], cmp.Or(fields, fmt.Sprint("in partition ", ring.PartitionOf(t.Home)))
}

func (f *notation) response(op *wire.Op, response []byte) (kind, fields string) {
	body, err := wire.DecodeResponse(response)
	if unmet, ok := errors.AsType[*wire.ConditionError](err); ok {
		return "refused", fmt.Sprintf("the key has %q v%v", unmet.Value, cas.At(unmet.Version))
	}
	if err != nil {
		return "error", err.Error()
	}
	if op.Kind == wire.KindTransact {
		return "ok", list(each(must(wire.DecodeTxnResult(body)).Writes, func(w wire.KeyState) string {
			return fmt.Sprintf("v%v", cas.At(w.Version))
		})...)
	}
	if op.Kind == wire.KindChange {
		return "ok", fmt.Sprintf("v%v", cas.At(must(wire.DecodeOutcome(body)).Version))
	}

	a := must(wire.DecodeOpResponse(body, op.Kind == wire.KindRead))
	values := strings.Join(each(a.Values, func(v []byte) string { return value(v, false) }), " ")
	if bytes.HasPrefix(op.Key, []byte(ring.Atomic+"/")) {
		return "ok", values
	}
	return "ok", list(values, when(op.Kind == wire.KindRead && values == "", "not found"),
		f.context(op.Key, a.Context))
}

// Messages between nodes

// message describes m. A kind without a case has only its name.
func (f *notation) message(from, to *sim.Node, m *env.Message) (kind, fields string, isShown bool) {
	has := func(flag uint8) bool { return m.Flags&flag != 0 }
	kind = m.Kind.String()
	switch m.Kind {
	case env.MsgWrite:
		fields = list(f.object(m.Key, m.Object), when(has(env.FlagCompare), "compare"),
			when(has(env.FlagRepair), "repair"), when(has(env.FlagHandoff), "handoff"))
		if m.Target != 0 {
			fields += ", in place of " + f.node(m.Target)
		}
	case env.MsgWriteAck:
		fields = f.writeAck(m)
	case env.MsgRead:
		fields = list(string(m.Key), when(has(env.FlagDigest), "digest only"))
	case env.MsgReadAck:
		fields = "digest " + f.hash(m.Digest)
		if len(m.Object) > 0 {
			fields = strings.TrimPrefix(f.object(nil, m.Object), " = ")
		}
	case env.MsgForward, env.MsgForwarded:
		fields = f.forward(m)
	case env.MsgGossip:
		kind, fields = f.gossip(m)
	case env.MsgSummary:
		fields = list(f.hash(m.Digest), when(has(env.FlagReply), "equal"))
	case env.MsgRoots:
		fields = f.roots(from, to, m)
	case env.MsgPull:
		return kind, f.pull(m), m.Part == f.part
	case env.MsgPulled:
		return kind, f.pulled(m), m.Part == f.part
	case env.MsgCollect, env.MsgCollected:
		fields = f.entries(m.Entries)
	case env.MsgPurge:
		kind, fields = "purge", f.entries(m.Entries)
	case env.MsgPaxos:
		kind, fields = f.paxos(must(cas.DecodeMessage(m.Body)))
	case env.MsgConfirm:
		kind, fields = confirm(m)
	case env.MsgRegister:
		kind, fields = f.register(must(register.DecodeMessage(m.Body)))
	case env.MsgTopology:
		fields = "request"
		if len(m.Body) > 0 {
			fields = f.topology(must(register.DecodeValue(m.Body)))
		}
	case env.MsgReport:
		fields = f.report(m.Body)
	}
	return kind, list(fields, status(m.Ack)), true
}

func status(ack env.Ack) string {
	switch ack {
	case env.AckOK:
		return ""
	case env.AckApplied:
		return "not synced yet"
	case env.AckStale:
		return "refused: stale topology"
	}
	return fmt.Sprint("refused with status ", ack)
}

func (f *notation) writeAck(m *env.Message) string {
	others := each(m.Entries, func(e replica.Entry) string {
		return "also has " + f.clock(must(version.DecodeStub(e.Object)).Object.Clock)
	})
	return list(list(others...), when(m.Digest >= env.WriteCompared && len(others) == 0, "no other values"))
}

func (f *notation) forward(m *env.Message) string {
	if m.Kind == env.MsgForwarded {
		response := m.Body
		if _, inner, isWrapped := attempt.Unwrap(response); isWrapped {
			response = inner
		}
		if len(response) == 0 {
			return "not applied"
		}
		kind, fields := f.response(f.forwarded[m.ID], response)
		return kind + " " + fields
	}

	op := must(wire.DecodeOp(slices.Clone(m.Body)))
	f.forwarded[m.ID] = &op
	kind, fields := f.request(&op)
	if len(op.Attempt) > 0 {
		a := must(attempt.Decode(op.Attempt))
		fields = list(fields, when(a.At == 0, "no ticket"), when(a.At != 0, "ticket %v", cas.At(a.At)),
			when(a.IsInquiry, "inquiry"))
	}
	return kind + " " + fields
}

func (f *notation) gossip(m *env.Message) (kind, fields string) {
	rows, wantsReply, err := gossip.Decode(m.Body)
	fields = list(each(must(rows, err), func(r gossip.Row) string {
		return fmt.Sprintf("%s=%d%s", f.node(r.Number), r.Heartbeat, when(r.Suspect, " suspect"))
	})...)
	if wantsReply {
		return "gossip", fields
	}
	return "reply", fields
}

func (f *notation) roots(from, to *sim.Node, m *env.Message) string {
	shared := from.Core.Env.Place.Shared(from.ID, to.ID)
	root := binary.LittleEndian.Uint64(m.Body[8*slices.Index(shared, f.part):])
	return fmt.Sprintf("partition %d has %s, and %d more roots", f.part, f.hash(root), len(shared)-1)
}

func (f *notation) pull(m *env.Message) string {
	selection := must(replica.DecodeSelection(m.Notes))
	if selection.Flags.Has(replica.OnlyLeaves) {
		return fmt.Sprintf("partition %d, the leaves unless the root is %s", m.Part, f.hash(m.Digest))
	}

	var leaves []int
	for leaf := range ring.Leaves {
		if !selection.Complete.Has(leaf) {
			leaves = append(leaves, leaf)
		}
	}
	var hashes []string
	for h := range slices.Chunk(m.Body, replica.HashBytes) {
		hashes = append(hashes, f.hash(binary.LittleEndian.Uint64(h)))
	}
	return fmt.Sprintf("partition %d, the objects%s%s", m.Part,
		when(len(leaves) < ring.Leaves, " in leaves %v", leaves),
		when(len(hashes) > 0, " except %v", hashes))
}

func (f *notation) pulled(m *env.Message) string {
	if m.Ack != env.AckOK {
		return status(m.Ack)
	}
	if m.Flags&env.FlagLeaves == 0 { // a page, or the response to equal roots
		return list(f.entries(m.Entries), when(len(m.Entries) == 0, "no objects"), when(len(m.Upper) == 0, "end"))
	}

	var leaves []string
	for i, leaf := range must(replica.DecodePageHeader(m.Notes)).Leaves {
		leaves = append(leaves, when(leaf.Count > 0, "leaf %d has %s", i, f.hash(leaf.Hash)))
	}
	return list(leaves...)
}

var paxosKinds = map[cas.Kind]string{cas.Promise: "promise", cas.Promised: "promised", cas.Learn: "learn",
	cas.Learned: "learned", cas.Accept: "accept", cas.Accepted: "accepted", cas.Confirm: "confirm",
	cas.Confirmed: "confirmed", cas.Compare: "compare", cas.Compared: "compared"}

func (f *notation) paxos(m cas.Message) (kind, fields string) {
	switch {
	case m.Verdict == cas.Later:
		return "refused", fmt.Sprintf("round %d, has promised round %d to %s", m.Round, m.Last, f.node(m.Leader.Node()))
	case m.Verdict != cas.Done:
		return "refused", fmt.Sprintf("round %d, verdict %d", m.Round, m.Verdict)
	case m.Kind == cas.Confirm:
		fields = "long form"
	case m.Kind == cas.Learn && cas.IsCommitKey(m.Key):
		fields = fmt.Sprint("commit record ", ring.PartitionOf(m.Key))
	case m.Kind == cas.Learn:
		fields = string(m.Key)
	case m.Kind == cas.Accept || m.Kind == cas.Learned:
		fields = record(m.Key, m.Record)
	case m.Kind == cas.Compared:
		fields = "root " + f.hash(m.Root)
	}
	return paxosKinds[m.Kind], list(fmt.Sprint("round ", m.Round), fields)
}

// confirm describes the short form of a cas.Confirm, or its response.
func confirm(m *env.Message) (kind, fields string) {
	c := slices.Collect(env.Confirms(m.Body))[0] // the stories use only one partition
	fields = fmt.Sprint("round ", c.Round)
	switch {
	case m.Flags&env.FlagReply == 0:
		return "confirm", fields
	case c.IsConfirmed:
		return "confirmed", fields
	}
	return "refused", fields
}

// The topology

var registerKinds = map[register.Kind]string{register.Prepare: "prepare", register.Promised: "promised",
	register.Accept: "accept", register.Accepted: "accepted", register.Refused: "refused"}

func ballot(b register.Ballot) string { return fmt.Sprintf("ballot %d/%s", b.Round, b.Node) }

func (f *notation) register(m register.Message) (kind, fields string) {
	switch m.Kind {
	case register.Promised:
		fields = fmt.Sprintf("has accepted v%d in %s", m.Value.Version, ballot(m.Last))
	case register.Accept:
		fields = f.topology(m.Value)
	case register.Refused:
		fields = "has promised " + ballot(m.Last)
	}
	return registerKinds[m.Kind], list(ballot(m.Ballot), fields)
}

// topology describes the members that are joining or, if there is none, the owners of the partition.
func (f *notation) topology(v register.Value) string {
	t := must(replica.DecodeTopology(v))
	if i := slices.IndexFunc(t.Members, func(m ring.Member) bool { return m.State == ring.Joining }); i >= 0 {
		return fmt.Sprintf("v%d: %s is joining", v.Version, t.Members[i].ID)
	}

	o := t.Parts[f.part]
	phase := [...]string{ring.Planned: "planned", ring.Copying: "copying", ring.Switching: "switching"}[o.Phase]
	return fmt.Sprintf("v%d: owners %v%s%s", v.Version, o.From, when(o.Phase != ring.Rest, ", %s to %v", phase, o.To),
		when(len(o.Left) > 0, ", former %v", o.Left))
}

// report describes a member's progress with the partition. Package topology documents the encoding.
func (f *notation) report(body []byte) string {
	const streamed, dropped = 1, 2
	d := wire.Decode(body)
	d.Fixed64() // the disk ID
	progress := []string{fmt.Sprintf("stored v%d", d.Uvarint())}
	d.Byte() // the flags
	for len(d.Rest) > 0 && d.Reason == "" {
		part, what, _, source := d.Partition(), d.Byte(), d.Uvarint(), d.Fixed32()
		if part == f.part && what == streamed {
			progress = append(progress, "streamed from "+f.node(source))
		}
		progress = append(progress, when(part == f.part && what == dropped, "deleted the partition"))
	}
	return list(progress...)
}

// Writes

// batch describes an atomic write. It is empty for bookkeeping, such as Merkle leaves and indexes.
func (f *notation) batch(pairs []simdisk.Pair) string { return list(each(pairs, f.pair)...) }

func (f *notation) pair(p simdisk.Pair) string {
	_, key, isObject := replica.ObjectKey(p.Key)
	switch {
	case isObject && p.Deleted:
		return fmt.Sprintf("remove %s", key)
	case isObject:
		return f.object(key, p.Value)
	case p.Key[0] == replica.HintPrefix || p.Key[0] == replica.RecordHintPrefix:
		target := f.node(binary.BigEndian.Uint32(p.Key[1:]))
		return when(p.Deleted, "remove ") + fmt.Sprintf("hint that %s lacks %s", target, p.Key[7:])
	case bytes.Equal(p.Key, replica.PromiseKey(f.part)):
		state := must(cas.DecodeAcceptorState(p.Value[replica.DiskIDBytes:]))
		if state.Leader <= cas.Closed {
			return fmt.Sprintf("promised round %d", state.Promised)
		}
		return fmt.Sprintf("promised round %d to %s", state.Promised, f.node(state.Leader.Node()))
	case bytes.Equal(p.Key, replica.VoteKey):
		r := must(register.DecodeRecord(p.Value[replica.DiskIDBytes:]))
		if r.Accepted != r.Promised {
			return "promised " + ballot(r.Promised)
		}
		return fmt.Sprintf("accepted v%d in %s", r.Value.Version, ballot(r.Accepted))
	case bytes.Equal(p.Key, replica.TopologyKey):
		return fmt.Sprintf("topology v%d", must(register.DecodeValue(p.Value)).Version)
	}
	return ""
}
