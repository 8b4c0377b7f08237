package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/server"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file turns the error of a command into what the user sees: a message (errorText), a hint,
// which is one line that suggests a fix (Env.hint), and an exit code (exitCode). An error can match
// several cases, so the order of the tests in those functions matters. A parameter named command is
// the full name of the command, such as "kvd cert init".

// The exit codes. Scripts rely on them.
const (
	ExitOK       = 0
	ExitFailed   = 1
	exitUsage    = 2 // invalid command line, setting or size; nothing was done
	exitNotFound = 3 // get: the key has no value
	exitNotMet   = 4 // put, del: the condition is not met; nothing was done
	ExitWarning  = 5 // health: there are warnings, or work in progress
	exitDenied   = 6 // the client is not authenticated or lacks a permission; nothing was done
)

// UsageError is a mistake in the command line or in a setting. Without a Hint, the user is referred
// to --help.
type UsageError = server.ConfigError

// Usagef returns a *UsageError with a formatted message.
func Usagef(format string, args ...any) error {
	return &UsageError{Err: fmt.Errorf(format, args...)}
}

// hinter is an error that suggests its own fix.
type hinter interface {
	error
	Hint() string
}

// exitCoder is an error that chooses the exit code. The method has an unusual name so that
// exec.ExitError, whose ExitCode is that of another process, does not match.
type exitCoder interface {
	error
	CommandExitCode() int
}

// PartialError wraps the error of a command that had already done part of its work. Its exit code
// is always ExitFailed, because the more specific codes promise that nothing was done.
type PartialError struct{ Err error }

func (e *PartialError) Error() string { return e.Err.Error() }
func (e *PartialError) Unwrap() error { return e.Err }

// NotFoundError reports that a key has no value.
type NotFoundError struct{ Key []byte }

func (e *NotFoundError) Error() string { return "not found: " + display.Printable(e.Key) }

// ReportError prints err and a hint, if there is one, and returns the exit code.
func (env *Env) ReportError(cmd *cobra.Command, err error) int {
	if err == nil {
		return ExitOK
	}
	name := "kvd"
	if cmd != nil {
		name = cmd.CommandPath()
	}
	settings := env.settingsOf(cmd)
	fmt.Fprintf(env.Stderr, "%s: %s\n", name, display.HideSecretsOf(settings, errorText(err)))
	h := env.hint(err, name)
	if _, isUnavailable := errors.AsType[*wire.UnavailableError](err); isUnavailable && h == "" {
		h = unavailableHint(cmd, err)
	}
	if h != "" {
		fmt.Fprintf(env.Stderr, "  %s\n", display.HideSecretsOf(settings, h))
	}
	if _, ok := errors.AsType[*InvalidSettingError](err); ok && env.invalidSettingsCode != 0 {
		return env.invalidSettingsCode
	}
	return exitCode(err)
}

// AddInvalidSettingsFlag adds the flag with which a service manager recognizes a failure that no
// restart can fix. It cannot use exitUsage for that, because a Go program that panics exits with
// the same code.
func (env *Env) AddInvalidSettingsFlag(cmd *cobra.Command) {
	const name = "invalid-settings-exit-code"
	cmd.Flags().IntVar(&env.invalidSettingsCode, name, 0, "exit code if a setting is invalid")
	_ = cmd.Flags().MarkHidden(name) // fails only for a flag that does not exist
}

// InvalidSettingError wraps the error of a command that fails until a setting is changed. It is
// never used for an error that depends on a file or on the cluster, because that may end when a
// volume is mounted or a certificate is delivered.
type InvalidSettingError struct{ Err error }

func (e *InvalidSettingError) Error() string { return e.Err.Error() }
func (e *InvalidSettingError) Unwrap() error { return e.Err }

// Released clients match the text of some errors, including its package prefix, so servers must
// keep sending that prefix. frozenPrefixes removes it for display. The remark "wire value" marks a
// string that released programs compare, and that therefore cannot be reworded.
var frozenPrefixes = strings.NewReplacer(
	"replication: context:", "context:", // wire value
	"replication: consistency", "consistency", // wire value
	"replication: malformed", "malformed", // wire value
)

// ServerPrefixes removes the package prefixes that some errors of a server have.
var ServerPrefixes = strings.NewReplacer("replication: ", "", "lsm: ", "") // wire value

// errorText returns the text of err as the user sees it. Only the text that a server sent loses
// all package prefixes, because the rest can contain keys and paths.
func errorText(err error) string {
	text := err.Error()
	if e, ok := errors.AsType[*wire.RemoteError](err); ok {
		text = strings.Replace(text, e.Text, ServerPrefixes.Replace(e.Text), 1)
	}
	text = strings.ReplaceAll(text, context.Canceled.Error(), ErrInterrupted.Error())
	return strings.TrimSpace(frozenPrefixes.Replace(text))
}

func exitCode(err error) int {
	if _, ok := errors.AsType[*PartialError](err); ok {
		return ExitFailed
	}
	if _, ok := errors.AsType[*NotFoundError](err); ok {
		return exitNotFound
	}
	if isUnauthenticated(err) || errors.Is(err, client.ErrDenied) {
		return exitDenied
	}
	if errors.Is(err, client.ErrCondition) {
		return exitNotMet
	}

	if e, ok := errors.AsType[exitCoder](err); ok {
		return e.CommandExitCode()
	}
	if errors.Is(err, client.ErrNotLinearizable) {
		return exitUsage
	}
	if _, ok := errors.AsType[*UsageError](err); ok || errors.Is(err, wire.ErrBadRequest) {
		return exitUsage
	}
	if _, ok := errors.AsType[*ring.ChangeError](err); ok {
		return exitUsage
	}

	if _, ok := errors.AsType[*lsm.KeySizeError](err); ok {
		return exitUsage
	}
	if _, ok := errors.AsType[*lsm.ValueSizeError](err); ok {
		return exitUsage
	}
	return ExitFailed
}

// isUnauthenticated reports whether a node has rejected a login, or a request for lack of one.
func isUnauthenticated(err error) bool {
	_, isLogin := errors.AsType[*netquic.LoginError](err)
	return isLogin || errors.Is(err, client.ErrUnauthenticated)
}

// accessHint returns the hint for a client that is not authenticated or lacks a permission.
func (env *Env) accessHint(err error) string {
	switch {
	case errors.Is(err, client.ErrDenied):
		return "an administrator can list permissions with kvd user ls, and add them with kvd " +
			"user grant"
	case !isUnauthenticated(err):
		return ""
	case env.Client.hasToken():
		return "check the token in --token-file or " + tokenVariable + "; an administrator can " +
			"issue a new one with kvd user rotate"
	}
	return "pass the token of a user with --token-file or " + tokenVariable + ", or the " +
		"certificate of a user with --cert"
}

// lockedHint returns the hint for a data directory that another process has open.
func lockedHint(command string) string {
	switch {
	case strings.HasPrefix(command, "kvd debug"):
		return "stop that process, or inspect a checkpoint instead (kvd checkpoint)"
	case command == "kvd import", command == "kvd export":
		return "stop that process, or omit --data to use the running node"
	}
	return "stop that process, or choose another directory with --data"
}

// refusedHint returns the hint for an option that the cluster rejected.
func refusedHint(err error) string {
	switch wire.Cause(err).(type) {
	case *version.ContextError:
		return "--context must be the context that kvd get KEY -o json printed for the same key " +
			"in the same cluster"
	case *ring.LevelError:
		return "the consistency level cannot exceed the number of replicas; use ALL to require " +
			"every replica"
	}
	return ""
}

// existsHint returns the hint for a file or directory that already exists.
func existsHint(command string) string {
	switch {
	case command == "kvd cert init":
		return "this directory already has a certificate authority; kvd cert ls lists its " +
			"certificates"
	case strings.HasPrefix(command, "kvd cert"):
		return "to renew a certificate, delete its .pem file first; the existing key is reused"
	case command == "kvd debug salvage":
		return "set --to to a directory that does not exist yet"
	}
	return ""
}

// missingHint returns the hint for a file or directory that does not exist.
func missingHint(command string) string {
	switch {
	case command == "kvd import":
		return "check FILE, --dir and --data; they are paths on this machine"
	case command == "kvd export":
		return "--data must be a data directory or a checkpoint, and the parent directory of " +
			"--jsonl must exist"
	case strings.HasPrefix(command, "kvd debug"):
		return "check the path; kvd debug reads a data directory or a checkpoint on this machine"
	}
	return ""
}

// checkpointHint returns the hint for a checkpoint that failed on the node. The protocol
// carries the errors of the node's file system only as text.
func checkpointHint(text string) string {
	switch {
	case strings.Contains(text, "remote SSTables require hard links"):
		return "to copy a tiered database to another disk, run: kvd backup"
	case strings.Contains(text, "cross-device link"):
		return "this node's version needs hard links; create the checkpoint on the file system " +
			"of the data directory, then copy it"
	case strings.Contains(text, fs.ErrExist.Error()):
		return "choose a directory that does not exist yet; DIR is a path on the node's machine"
	case strings.Contains(text, fs.ErrPermission.Error()):
		return "choose a directory that the node can write to; DIR is a path on the node's machine"
	}
	return ""
}

// ownedHint returns the hint for a data directory that belongs to a cluster member.
func ownedHint(command string) string {
	switch command {
	case "kvd import", "kvd export":
		return "the directory belongs to a cluster member and cannot be used offline; start the " +
			"node and omit --data"
	}
	return "start the node with --tls set to the cluster's certificate directory, or choose " +
		"another directory with --data"
}

// unavailableHint returns the hint for a request that lacks a quorum. It names flags only to a
// command that has them.
func unavailableHint(cmd *cobra.Command, err error) string {
	const hint = "kvd ring shows which nodes are up"
	switch {
	case !errors.Is(err, wire.ErrMayBeSloppy):
		return hint
	case cmd == nil || cmd.Flags().Lookup("consistency") == nil:
		return hint + "; kvd bucket set NAME --sloppy makes the quorums of a bucket sloppy"
	}
	return hint + "; if you accept stale reads, add --sloppy or --consistency ONE"
}

// certificateHint returns the hint for a node that rejects this client's certificate.
func (env *Env) certificateHint() string {
	if env.Client.Name == "" && env.Client.hasToken() {
		return "the node accepts a token instead of a client certificate only after kvd auth " +
			"enable; until then, pass --cert NAME"
	}
	if env.Client.Name == "" {
		return "the node requires a client certificate; create one with kvd cert client NAME and " +
			"pass --cert NAME"
	}
	return "see the node's log for the reason why it rejected the certificate"
}

// secretHint returns the hint for a key file with the wrong mode in Kubernetes, where chmod is not
// an option.
func secretHint(e *netquic.IdentityError) string {
	if os.Getenv("KUBERNETES_SERVICE_HOST") == "" || !strings.Contains(e.Reason, "chmod") {
		return ""
	}
	return "if the file comes from a Kubernetes secret, set defaultMode: 0440 on its volume and " +
		"fsGroup in the pod's securityContext"
}

// interruptedHint returns the hint for resuming an interrupted command.
func interruptedHint(err error, command string) string {
	if _, begun := errors.AsType[*PartialError](err); begun && command == "kvd import" {
		return "to continue the import, run the same command with --resume"
	}
	return ""
}

// typedHint returns the hint that follows from the type of err.
func typedHint(err error, command string) string {
	if e, ok := errors.AsType[*UsageError](err); ok {
		return cmp.Or(e.Hint, "see: "+command+" --help")
	}
	if e, ok := errors.AsType[hinter](err); ok {
		return e.Hint()
	}
	if e, ok := errors.AsType[*netquic.IdentityError](err); ok {
		return secretHint(e)
	}

	e, ok := errors.AsType[*netquic.CertError](err)
	if ok && e.Fault == netquic.CertOtherAuthority {
		return "the node is standalone, or belongs to a different cluster than the certificates " +
			"in --tls"
	}
	if errors.Is(err, syscall.EISDIR) && command == "kvd import" {
		return "to import the files in a directory, use --dir"
	}
	if e, ok := errors.AsType[*lsm.KeySizeError](err); ok && e.Bytes == 0 {
		return "a key cannot be empty; check for an unset shell variable"
	}
	return ""
}

// changeHint returns the hint for a membership change that was rejected or is in doubt.
func changeHint(err error) string {
	switch cause := wire.Cause(err); {
	case errors.Is(cause, ring.ErrNoMajority):
		return "start the voters that are down (kvd node ls lists them); if a majority of the " +
			"voters is permanently lost, run: kvd node recover"
	case errors.Is(cause, wire.ErrDataLoss):
		return "to accept the data loss, add --accept-loss"
	case errors.Is(err, wire.ErrInDoubt):
		return "the change may have been applied; check the members with kvd node ls"
	}
	return ""
}

// listenHint returns the hint for an address that a node cannot bind.
func listenHint(err error) string {
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return "another process is using this port; stop it, or choose other ports with --listen " +
			"and --admin"
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return "this machine has no such address; set --listen to a local address, and if a " +
			"cluster member has moved, announce its new address with --advertise HOST:PORT"
	}
	return ""
}

const udpHint = "Firewalls and port forwards must pass UDP"

// hint suggests a fix for err. It returns "" if the error needs none.
func (env *Env) hint(err error, command string) string {
	if strings.HasPrefix(command, "kvd mirror ") && exitCode(err) != exitUsage &&
		!errors.Is(err, client.ErrDenied) {
		return "" // the other hints name connection flags, which these commands do not have
	}

	h := cmp.Or(env.defaultsHint(err), typedHint(err, command), listenHint(err),
		env.accessHint(err))
	if h != "" {
		return h
	}

	unknown, isLookup := errors.AsType[*net.DNSError](err)
	switch {
	case errors.Is(err, context.Canceled):
		return interruptedHint(err, command)
	case strings.HasPrefix(command, "kvd node") && changeHint(err) != "":
		return changeHint(err)
	case errors.Is(err, wire.ErrInDoubt):
		return "the write may have been applied; retrying a put or del is safe unless other " +
			"clients write the same key"
	case isLookup && unknown.IsNotFound:
		return "cannot resolve the host " + unknown.Name + "; check --addr"
	case errors.Is(err, lsm.ErrLocked):
		return "another kvd process has this directory open; " + lockedHint(command)
	case errors.Is(err, lsm.ErrFormat):
		return "this version of kvd cannot read the directory; choose another one with --data"
	case errors.Is(err, lsm.ErrDiskFull) && (command == "kvd" || command == "kvd serve"):
		return "no data is lost; free some disk space and start the node again"
	case errors.Is(err, lsm.ErrDiskFull):
		return "free some disk space; writes then resume automatically"
	case errors.Is(err, lsm.ErrSuspended):
		return "the node retries automatically; see its log for the cause"
	case errors.Is(err, lsm.ErrReadOnly):
		return "the node's log explains why it is read-only; fix the cause and restart the node"
	case errors.Is(err, wire.ErrOverloaded):
		return "the node is overloaded; try again later"
	case errors.Is(err, netquic.ErrRefused):
		if env.Client.Addr == DefaultListen {
			return "is the node running? start one with: kvd"
		}
		return "no node is listening at " + env.Client.Addr + "; is the node running, and is " +
			"--addr correct? " + udpHint
	case errors.Is(err, netquic.ErrCertRefused):
		return env.certificateHint()
	case errors.Is(err, wire.ErrBadRequest):
		return refusedHint(err)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, netquic.ErrTimeout):
		return "no response in time; is the node running, and is --addr correct? " + udpHint +
			". To wait longer, raise --timeout"
	case errors.Is(err, fs.ErrExist):
		return existsHint(command)
	case strings.HasPrefix(command, "kvd cert") && errors.Is(err, fs.ErrNotExist):
		return "run this command where ca.key is, or create a certificate authority with: kvd " +
			"cert init"
	case errors.Is(err, fs.ErrPermission):
		return "the current user cannot read and write this path; change its owner, or choose " +
			"another path"
	}

	return dataHint(err, command)
}

// dataHint returns the hint for an error that concerns stored data or its replicas.
func dataHint(err error, command string) string {
	if command == "kvd checkpoint" {
		if h := checkpointHint(err.Error()); h != "" {
			return h
		}
	}

	if errors.Is(err, fs.ErrNotExist) {
		return missingHint(command)
	}
	if _, ok := errors.AsType[*ring.OwnedError](err); ok {
		return ownedHint(command)
	}
	if _, ok := errors.AsType[*ring.IdentityError](err); ok {
		return "start the node with its previous flags, or choose another directory with --data; " +
			"use kvd node to change the members of a running cluster"
	}

	if e, ok := errors.AsType[*lsm.CorruptError](err); ok {
		return "no corrupt data was served; restore " + e.File + " or the whole directory from a " +
			"checkpoint, or copy the intact data to a new directory with: kvd debug salvage"
	}
	return ""
}
