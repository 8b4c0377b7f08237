package script

import (
	"strings"
	"time"

	lua "github.com/yuin/gopher-lua"
)

var redisConstants = map[string]lua.LValue{
	"LOG_DEBUG": lua.LNumber(0), "LOG_VERBOSE": lua.LNumber(1), "LOG_NOTICE": lua.LNumber(2),
	"LOG_WARNING": lua.LNumber(3),
	"REPL_NONE":   lua.LNumber(0), "REPL_AOF": lua.LNumber(1), "REPL_SLAVE": lua.LNumber(2),
	"REPL_REPLICA": lua.LNumber(2), "REPL_ALL": lua.LNumber(3),
	"REDIS_VERSION": lua.LString("7.2.0"), "REDIS_VERSION_NUM": lua.LNumber(0x070200),
}

// redisLibrary is the table "redis", through which a script sends commands to its Host. The
// functions for debugging and for the replication of Redis exist only so that scripts which call
// them can run.
var redisLibrary = library{
	"call": redisCall, "error_reply": redisErrorReply, "status_reply": redisStatusReply,
	"sha1hex": redisSHA1, "log": redisLog, "setresp": redisSetResp, "set_repl": redisSetRepl,
	"acl_check_cmd":      redisCheckCommand,
	"pcall":              func(m *machine) int { return m.push(m.command()) },
	"replicate_commands": func(m *machine) int { return m.push(lua.LTrue) },
	"breakpoint":         func(m *machine) int { return m.push(lua.LFalse) },
	"debug":              func(*machine) int { return 0 },
}

func (m *machine) errorReply(text string) lua.LValue { return m.record("err", m.newString(text)) }

// commandArgs returns the arguments of a command, or an error reply.
func (m *machine) commandArgs() (args [][]byte, refusal lua.LValue) {
	if m.state.GetTop() == 0 {
		return nil, m.errorReply("ERR Please specify at least one argument for this redis lib call")
	}

	args = make([][]byte, m.state.GetTop())
	for i := range args {
		switch v := m.state.Get(i + 1).(type) {
		case lua.LString:
			m.charge(stringBytes + int64(len(v)))
			args[i] = []byte(v)
		case lua.LNumber:
			args[i] = []byte(formatNumber(float64(v), commandDigits))
		default:
			return nil, m.errorReply(
				"ERR Lua redis lib command arguments must be strings or integers")
		}
	}

	return args, nil
}

// command executes the command on the stack and returns its reply.
func (m *machine) command() lua.LValue {
	args, refusal := m.commandArgs()
	if refusal != nil {
		return refusal
	}

	m.step(stepsPerCall + len(args)) // counts toward the limits of the script; see limits.go

	// A script under a lock (IsLocked) makes other clients wait. Without MayBlock, it may run only
	// so briefly that its commands need no memory account; see Host.Call. All other scripts pass
	// their account, and note the time for inHost below.
	var memory Memory
	var began time.Time
	if !m.IsLocked || m.MayBlock {
		memory = m
		began = time.Now()
	}

	reply, err := m.Host.Call(args, m.isResp3, memory)
	if err != nil || m.fatal != nil {
		m.abort(err)
	}

	// Scripts are classified by their running time; see admission.go. The latency of the store must
	// not make a script slow, so inHost exempts the time of its commands, unless it holds a lock.
	// The exemption is limited, because the commands may also be expensive.
	if !m.IsLocked && m.class != slow {
		m.inHost = min(m.inHost+time.Since(began), m.engine.limits.Time)
	}
	value, _ := m.readReply(reply, 0)
	return value
}

func redisCall(m *machine) int {
	reply := m.command()
	if t, ok := reply.(*lua.LTable); ok && t.RawGetString("err") != lua.LNil {
		throw(reply)
	}
	return m.push(reply)
}

func redisCheckCommand(m *machine) int {
	args, refusal := m.commandArgs()
	if refusal != nil {
		throw(refusal)
	}
	m.step(stepsPerCall + len(args))
	isAllowed, isValid := m.Host.Allows(args)
	if !isValid {
		throw(m.errorReply("ERR Invalid command passed to redis.acl_check_cmd()"))
	}
	return m.push(lua.LBool(isAllowed))
}

const wrongArguments = "ERR wrong number or type of arguments"

func redisErrorReply(m *machine) int {
	s, ok := m.state.Get(1).(lua.LString)
	if !ok || m.state.GetTop() != 1 {
		return m.push(m.errorReply(wrongArguments))
	}
	text := strings.Trim(strings.TrimPrefix(string(s), "-"), "\r\n")
	if !strings.Contains(text, " ") { // it has no error code
		text = "ERR " + text
	}
	return m.push(m.errorReply(text))
}

func redisStatusReply(m *machine) int {
	if m.state.Get(1).Type() != lua.LTString || m.state.GetTop() != 1 {
		return m.push(m.errorReply(wrongArguments))
	}
	return m.push(m.record("ok", m.state.Get(1)))
}

func redisSHA1(m *machine) int {
	if m.state.GetTop() != 1 {
		throw(m.errorReply("ERR wrong number of arguments"))
	}
	s, _ := asString(m.state.Get(1))
	m.chargeScan(s)
	return m.push(m.newString(Hash([]byte(s))))
}

// redisLog only checks its arguments. A script may run more than once, so it must have no effect
// besides its writes and its reply.
func redisLog(m *machine) int {
	level, ok := m.asNumber(m.state.Get(1))
	switch {
	case m.state.GetTop() < 2:
		throw(m.errorReply("ERR redis.log() requires two arguments or more."))
	case !ok:
		throw(m.errorReply("ERR First argument must be a number (log level)."))
	case level < 0 || level > 3:
		throw(m.errorReply("ERR Invalid debug level."))
	}
	return 0
}

func redisSetResp(m *machine) int {
	version, _ := m.asNumber(m.state.Get(1))
	switch {
	case m.state.GetTop() != 1:
		throw(m.errorReply("ERR redis.setresp() requires one argument."))
	case version != 2 && version != 3:
		throw(m.errorReply("ERR RESP version must be 2 or 3."))
	}
	m.isResp3 = version == 3
	return 0
}

// redisSetRepl only checks its argument: all writes are durable and replicated.
func redisSetRepl(m *machine) int {
	if flags, ok := m.asNumber(m.state.Get(1)); !ok || flags < 0 || flags > 3 {
		throw(m.errorReply("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL " +
			"or REPL_NONE."))
	}
	return 0
}
