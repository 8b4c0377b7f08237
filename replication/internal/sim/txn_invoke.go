package sim

import (
	"encoding/binary"
	"errors"
	"time"

	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// bankCommand is a transfer that a client asks the partition leader to execute. It must run at most
// once, and not at all if the client was told that it was refused. Failures name this invariant T6;
// txn.go has the invariants of other transactions.
//
// The handler follows the protocol of the front ends' executor, which this package cannot import:
// it reads with a hold, commits on the condition that nothing has changed, and repeats both after a
// conflict. Package frontendtest runs the executor itself under faults. A hold (wire.Txn.Hold) only
// makes such conflicts rarer. A transfer moves an amount between two accounts of a bankTag, which
// are keys with one hash tag; see txn.go.
type bankCommand struct {
	client            *client
	tag               *bankTag
	hasRun, isRefused bool
}

// sendCommand sends a bankCommand to a node, which routes it to the leader.
func (c *client) sendCommand(node *Node, tag *bankTag) {
	s := c.sim
	b := c.sim.bank
	command := &bankCommand{client: c, tag: tag}
	number := binary.AppendUvarint(nil, uint64(len(b.commands)))
	b.commands = append(b.commands, command)
	b.pending++
	c.call(node, &wire.Op{Kind: wire.KindInvoke, Key: tag.keys[0], Value: number},
		func(_ uint64, response []byte) {
			b.pending--
			switch body, err := wire.DecodeResponse(response); {
			case response == nil || errors.Is(err, wire.ErrInDoubt):
				s.Counters["commands in doubt"]++
			case err != nil && command.hasRun:
				s.Failf("T6: a command has run, but was refused with %v", err)
			case err != nil:
				command.isRefused = true
			case string(body) != string(number):
				s.Failf("T6: command %x received the result of %x", number, body)
			default:
				s.Counters["commands executed at the leader"]++
			}
		})
}

// invoke performs an EffectInvoke, with which the core of the leader n asks its runtime to execute
// a command. The request and the response both consist of the command's index in b.commands.
func (b *bank) invoke(n *Node, f env.Effect) {
	op, _ := wire.DecodeOp(f.Message)
	number, _ := binary.Uvarint(op.Value)
	command := b.commands[number]
	process := n.Process
	if command.hasRun || command.isRefused {
		b.sim.Failf("T6: %s runs a command that has run before, or was refused", n.ID)
	}

	command.hasRun = true
	response := append([]byte{byte(wire.StatusOK)}, op.Value...)
	command.run(n, n.startedAt+f.Deadline, func() {
		b.sim.Net.After(0, func() {
			// Pass the response to the shard that has issued the effect, unless n has crashed.
			n.arrivesInProcess(process, func() {
				shard := env.ShardOfID(f.Token)
				core := n.Core
				invoked := func() { linear.Invoked(core.Shards[shard].Env, f.Token, response) }
				core.AddTasks([]env.Task{{Shard: shard, Run: invoked}})
				n.Step(env.Event{Kind: env.EventTick})
			})
		})
	})
}

// run executes the transfer through n, until it has no conflict or the deadline has passed.
func (c *bankCommand) run(n *Node, deadline time.Duration, done func()) {
	s := c.client.sim
	process := n.Process
	send := func(r *bankRequest, name string, next func(o *bankOp)) {
		if n.Process != process || s.Ending || s.Net.Now() >= deadline {
			done()
			return
		}
		o := r.begin(name)
		s.Send(n, wire.NewTransact(&r.txn), deadline-s.Net.Now(), func(response []byte) {
			r.end(o, wire.KindTransact, response)
			next(o)
		})
	}

	accounts := c.client.rng.Perm(bankAccounts)
	read := &bankRequest{client: c.client, tag: c.tag, txn: wire.Txn{Hold: true}}
	read.read(accounts[0])
	read.read(accounts[1])
	send(read, "reads of commands", func(o *bankOp) {
		// The read has failed, or its outcome is unknown.
		if !o.effect.reads[accounts[0]] {
			done()
			return
		}

		commit := &bankRequest{client: c.client, tag: c.tag}
		commit.transfer(accounts[0], accounts[1], 1)
		send(commit, "commits of commands", func(o *bankOp) {
			// A commit that has read the account without writing it has failed its check.
			if hasConflict := o.effect.reads[accounts[0]] &&
				!o.effect.writes[accounts[0]]; hasConflict {
				c.run(n, deadline, done)
				return
			}
			done()
		})
	})
}
