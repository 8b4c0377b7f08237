// Package script runs the Lua scripts of Redis clients in a sandbox. It uses the parser and the
// virtual machine of gopher-lua, which bound neither time nor memory, so it supplies its own
// standard library and rewrites each script to route every allocation through its accounting. The
// rewriting also corrects the results in which gopher-lua differs from the Lua 5.1 of Redis.
//
//	engine.go cache.go        the entry points and the script cache
//	admission.go              quick, medium and slow scripts, and their queues
//	survey.go                 the measurement of a text before it is parsed
//	keyuse.go                 the commands of a script, and whether their keys are declared
//	compile.go instrument.go  compilation, and the rewriting of the syntax tree
//	instructions.go table.go  the instructions that replace those of gopher-lua; tables
//	machine.go                one interpreter: its globals, errors and protected calls
//	limits.go internals.go    accounting of time and memory
//	operators.go number.go    the operations that replace Lua's operators; number conversions
//	values.go reply.go        arguments of library functions; conversions to and from RESP
//	lib_*.go pattern.go       the libraries
//
// A script affects the outside only through its [Host]. All tables that outlive a script are
// read-only, so an interpreter can be reused for another user.
//
// # Accounting
//
// A script runs on a machine, which is one interpreter (machine.go). A library function is a
// builtin: it takes its arguments from the Lua stack, pushes its results, and returns their number.
// It calls machine.step for the work that it does, where a step is about one instruction, and
// machine.charge before it allocates memory. Both abort a script that exceeds a limit (limits.go).
// Like machine.raise and throw, which raise Lua errors, they then panic and do not return.
//
// # Slow scripts
//
// A script begins as quick, and becomes medium and then slow as it uses more steps, time or memory;
// see admission.go. docs/reference/limits.md#lua-scripts gives the thresholds.
//
// In a cluster, only the writes of a script are replicated. If a plain write changes one of its
// keys, the script runs again while the leader defers such writes for up to 500 ms. A script that
// may use undeclared keys cannot run concurrently with the rest of its pipeline. One that declares
// no key, or several hash tags, goes to a leader only after a conflict.
//
// On a standalone node, a script that is no longer quick starts again without the store's lock, and
// commits only if the keys that it has read are unchanged. After a conflict, a medium script runs
// under the lock, where it delays other writes as it would in Redis.
package script
