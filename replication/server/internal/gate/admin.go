package gate

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"kvd/replication/access"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// command describes an administrative request for the audit log.
type command struct {
	name string
	args []any // names and values
	// continued holds the rest of the values that are too long for one line of the log.
	continued []argument
	// isQuery means that the request changes nothing. It is logged only if it is refused.
	isQuery bool
	// hasSecret means that args omit a secret, which an error of the node might quote.
	hasSecret bool
	// invalid is set if the request is malformed or its command is unknown. While authentication is
	// enabled, administer refuses such a request.
	invalid error
}

// argument is a field in a line of the audit log.
type argument struct{ name, value string }

const (
	// maxArgumentBytes limits one value in a line of the audit log, because log collectors split or
	// drop long lines. It fits every valid path and URL.
	maxArgumentBytes = wire.MaxPathBytes
	// maxAnonymousBytes is the size of the largest request whose JSON is decoded for the audit log
	// although the caller is not authenticated.
	maxAnonymousBytes = 8 << 10
)

func (cmd *command) add(name, value string) {
	part, rest := cutArgument(value)
	cmd.args = append(cmd.args, name, part)
	for rest != "" {
		part, rest = cutArgument(rest)
		cmd.continued = append(cmd.continued, argument{name, part})
	}
}

// cutArgument returns the part of a value that fits into one line. It cuts between list elements
// or words if it can, so that a search of the log finds every name.
func cutArgument(value string) (part, rest string) {
	if len(value) <= maxArgumentBytes {
		return value, ""
	}
	end := strings.LastIndexByte(value[:maxArgumentBytes], ',') + 1
	if end == 0 {
		end = strings.LastIndexByte(value[:maxArgumentBytes], ' ') + 1
	}
	if end == 0 {
		end = maxArgumentBytes
		for end > maxArgumentBytes-utf8.UTFMax && !utf8.RuneStart(value[end]) {
			end--
		}
	}
	return value[:end], value[end:]
}

// audit logs a command that the node has received, with all of its arguments.
func (c *conn) audit(cmd command, result error) {
	if len(cmd.continued) == 0 {
		c.session.Audit(cmd.name, result, cmd.args...)
		return
	}
	id := rand.Text()
	parts := len(cmd.continued) + 1
	c.session.Audit(cmd.name, result, append(cmd.args, "id", id, "part", 1, "parts", parts)...)
	for i, a := range cmd.continued {
		c.session.Audit(cmd.name, result, a.name, a.value, "id", id, "part", i+2, "parts", parts)
	}
}

// location returns a path or URL without its secrets.
func (cmd *command) location(s string) string {
	clean, hadSecret := withoutSecrets(s)
	cmd.hasSecret = cmd.hasSecret || hadSecret
	return clean
}

var errHidden = errors.New("the error is not logged, because it could contain a secret")

// administer executes a request if the caller is an administrator, and audits it.
func (c *conn) administer(ctx context.Context, cmd command, req, dst []byte) ([]byte, error) {
	err := c.allow(administrator, req)
	if err == nil && c.guard.Enabled() {
		err = cmd.invalid
	}

	if err != nil {
		// Only the first line is logged, so that refused requests cannot fill the disk.
		if len(cmd.continued) > 0 {
			cmd.args = append(cmd.args, "part", 1, "parts", len(cmd.continued)+1)
		}
		c.session.Audit(cmd.name, err, cmd.args...)
		return c.deny(dst, err), nil
	}

	resp, err := c.node.Call(ctx, req, dst)
	if cmd.isQuery {
		return resp, err
	}

	result := err
	if result == nil {
		_, result = wire.DecodeResponse(resp[len(dst):])
	}
	if result != nil && cmd.hasSecret {
		result = errHidden
	}
	c.audit(cmd, result)
	return resp, err
}

// serveMaintenance serves a flush, compaction, scrub, checkpoint or backup.
func (c *conn) serveMaintenance(ctx context.Context, req, dst []byte) ([]byte, error) {
	r, err := wire.DecodeRequest(req)
	cmd := command{name: wire.Kind(req[0]).String(), invalid: err}
	switch r.Kind {
	case wire.KindCompact:
		cmd.add("from", string(r.Lower))
		cmd.add("to", string(r.Upper))
	case wire.KindCheckpoint:
		cmd.add("directory", string(r.Dir))
	case wire.KindBackup:
		cmd.add("url", cmd.location(string(r.URL)))
		if r.TakeOver {
			cmd.add("take_over", "true")
		}
	}
	return c.administer(ctx, cmd, req, dst)
}

// refuseUndecoded refuses a large request of an unauthenticated caller, so that such a caller
// cannot make the node decode megabytes of JSON. It returns nil for any other request.
func (c *conn) refuseUndecoded(req, dst []byte) []byte {
	err := c.allow(anyUser, req)
	if err == nil || len(req) <= maxAnonymousBytes {
		return nil
	}
	c.session.Audit(wire.Kind(req[0]).String(), err)
	return c.deny(dst, err)
}

func (c *conn) serveMembers(ctx context.Context, req, dst []byte) ([]byte, error) {
	if resp := c.refuseUndecoded(req, dst); resp != nil {
		return resp, nil
	}

	op, err := wire.DecodeOp(req)
	if err != nil {
		return c.administer(ctx, command{name: "members", invalid: err}, req, dst)
	}
	if len(op.Change) == 0 {
		return c.serveRedacted(ctx, req, dst, redactMembers)
	}

	var change ring.Change
	if err := json.Unmarshal(op.Change, &change); err != nil {
		invalid := &wire.MessageError{Kind: op.Kind, Reason: "invalid JSON"}
		return c.administer(ctx, command{name: "members", invalid: invalid}, req, dst)
	}

	// The node checks the caller's rights again when the change commits, so the request must name
	// the caller. Any value that the client has sent is overwritten.
	change.Caller = c.caller
	op.Change, _ = json.Marshal(change) // it was decoded from JSON
	return c.administer(ctx, describeChange(change, op.OnlyPlan), op.AppendTo(nil), dst)
}

// describeChange describes a change of the members. It removes the secrets from change.Settings.
func describeChange(change ring.Change, onlyPlan bool) command {
	change.Caller = nil
	// ring.Holding only counts the keys of a bucket.
	cmd := command{name: memberCommands[change.Do],
		isQuery: onlyPlan || change.Do == ring.Holding}
	if cmd.name == "" {
		cmd.name = "members"
		// wire.Cause matches `no change "NAME"`, as in the error of ring.Topology.With.
		cmd.invalid = &ring.ChangeError{
			Reason: fmt.Sprintf("this version supports no change %.64q", change.Do)} // wire value
	}

	if onlyPlan {
		cmd.args = append(cmd.args, "dry_run", true)
	}
	for name, value := range change.Settings {
		change.Settings[name] = cmd.location(value)
	}

	// The arguments are the fields that are set, under their JSON names.
	var fields map[string]json.RawMessage
	text, _ := json.Marshal(change) // it was decoded from JSON
	_ = json.Unmarshal(text, &fields)
	if cmd.invalid == nil {
		delete(fields, "do")
	}

	for _, name := range slices.Sorted(maps.Keys(fields)) {
		value := string(fields[name])
		_ = json.Unmarshal(fields[name], &value) // it unquotes a string, and fails for other values
		cmd.add(name, value)
	}
	return cmd
}

func (c *conn) serveUsers(ctx context.Context, req, dst []byte) ([]byte, error) {
	if resp := c.refuseUndecoded(req, dst); resp != nil {
		return resp, nil
	}

	ctx = access.NewContext(ctx, c.session)
	r, err := wire.DecodeUsersRequest(req)
	cmd := command{name: "users", invalid: err}
	switch {
	case err != nil:
		// The request is malformed, which cmd.invalid records.
	case !r.NeedsAdmin():
		if err := c.allow(anyUser, req); err != nil {
			return c.deny(dst, err), nil
		}
		return c.node.Call(ctx, req, dst)
	case r.Change == nil:
		cmd = command{name: "user ls", isQuery: true}
	case userCommands[r.Change.Do] == "":
		cmd.invalid = &wire.MessageError{Kind: wire.KindUsers,
			Reason: fmt.Sprintf("unknown change %.64q", r.Change.Do)}
	default:
		cmd.name = userCommands[r.Change.Do]
		cmd.add("change", r.Change.String())
		r.Change.Caller = c.caller
		req = r.AppendTo(nil)
	}

	return c.administer(ctx, cmd, req, dst)
}
