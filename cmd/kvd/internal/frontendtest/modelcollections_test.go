package frontendtest

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// The data of a list is its elements with spaces between them. That of a set or a sorted set is
// each name followed by its score, which is 1 in a set, in order of the scores and then the names.

// collectionKind returns the kind of value that a Redis command expects, or absent unless that is a
// set, a sorted set or a list.
func collectionKind(name string) kind {
	switch {
	case name[0] == 'Z':
		return sortedSet
	case name[0] == 'L' || strings.HasPrefix(name, "RP"):
		return list
	case name[0] == 'S' && !strings.HasPrefix(name, "SET"):
		return set
	}
	return absent
}

// scores is a set or a sorted set.
type scores map[string]int

func (e *entry) scores() scores {
	all := scores{}
	for pair := range slices.Chunk(strings.Fields(e.data), 2) {
		all[pair[0]] = number(pair[1])
	}
	return all
}

func (all scores) names() []string {
	return slices.SortedFunc(maps.Keys(all), func(a, b string) int {
		return cmp.Or(all[a]-all[b], strings.Compare(a, b))
	})
}

func (all scores) words() (words []string) {
	for _, name := range all.names() {
		words = append(words, name, strconv.Itoa(all[name]))
	}
	return words
}

// fill replaces the content of a collection, and keeps its expiry.
func (e *entry) fill(k kind, words []string) {
	if e.kind, e.data = k, strings.Join(words, " "); len(words) == 0 {
		*e = entry{}
	}
}

// redisCollection models the commands for which collectionKind is k.
func (s *state) redisCollection(k kind, name string, args []string) string {
	keys := command{line: name + " " + strings.Join(args, " ")}.keys()
	inputs := keys
	if strings.HasSuffix(name, "STORE") {
		inputs = keys[1:]
	}
	for i, key := range inputs {
		switch e := s.at(key); {
		case e.kind == absent && i == 0 && name == "SMOVE":
			return "0"
		case e.kind == absent && i == 0 && (name == "LMOVE" || name == "RPOPLPUSH"):
			return "nil"
		case e.kind != absent && e.kind != k:
			return wrongType
		}
	}
	switch {
	case strings.HasSuffix(name, "STORE"):
		return s.store(k, name, keys)
	case name == "SMOVE":
		moved := s.at(args[0]).redisMembers(set, "SREM", args[2:])
		if moved == "1" {
			s.at(args[1]).redisMembers(set, "SADD", args[2:])
		}
		return moved
	case name == "LMOVE", name == "RPOPLPUSH": // from right to left
		hours := s.at(args[1]).hours
		moved := s.at(args[0]).redisList("RPOP", nil)
		s.at(args[1]).redisList("LPUSH", []string{moved})
		s.at(args[1]).hours = hours
		return moved
	case k == list:
		return s.at(args[0]).redisList(name, args[1:])
	}
	return s.at(args[0]).redisMembers(k, name, args[1:])
}

// store models the commands that combine keys[1:] into keys[0]. ZRANGESTORE takes the whole range.
func (s *state) store(k kind, name string, keys []string) string {
	result := s.at(keys[1]).scores()
	for _, key := range keys[2:] {
		other := s.at(key).scores()
		maps.DeleteFunc(result, func(member string, _ int) bool {
			_, has := other[member]
			return has && name[1] == 'D' || !has && name[1] == 'I'
		})
		for member, score := range other {
			if _, has := result[member]; name[1] == 'U' && (k == sortedSet || !has) ||
				name[1] == 'I' && k == sortedSet && has {
				result[member] += score
			}
		}
	}
	*s.at(keys[0]) = entry{}
	s.at(keys[0]).fill(k, result.words())
	return strconv.Itoa(len(result))
}

func (e *entry) redisMembers(k kind, name string, args []string) (result string) {
	all := e.scores()
	before, names := len(all), all.names()
	switch name {
	case "SADD":
		all[args[0]] = 1
	case "ZADD":
		all[args[1]] = number(args[0])
	case "ZINCRBY":
		all[args[1]] += number(args[0])
		result = strconv.Itoa(all[args[1]])
	case "SREM", "ZREM":
		delete(all, args[0])
	case "SPOP": // of more than there are
		clear(all)
		result = arrayText(names)
	case "ZPOPMIN", "ZPOPMAX":
		if name == "ZPOPMAX" {
			slices.Reverse(names)
		}
		if result = "[]"; before > 0 {
			result = arrayText([]string{names[0], strconv.Itoa(all[names[0]])})
			delete(all, names[0])
		}
	case "ZREMRANGEBYRANK": // 0 0
		maps.DeleteFunc(all, func(member string, _ int) bool { return member == names[0] })
	case "ZREMRANGEBYSCORE": // from -inf
		maps.DeleteFunc(all, func(_ string, score int) bool { return score <= number(args[1]) })
	case "ZREMRANGEBYLEX": // - +
		clear(all)
	default:
		panic("the model lacks the Redis command " + name)
	}
	e.fill(k, all.words())
	return cmp.Or(result, strconv.Itoa(max(len(all)-before, before-len(all))))
}

func (e *entry) redisList(name string, args []string) (result string) {
	all := strings.Fields(e.data)
	if len(all) == 0 && name != "LPUSH" && name != "RPUSH" {
		return cmp.Or(map[string]string{"LPOP": "nil", "RPOP": "nil", "LSET": noSuchKey, "LTRIM": "OK"}[name], "0")
	}
	switch name {
	case "LPUSH", "LPUSHX":
		all = slices.Insert(all, 0, args[0])
	case "RPUSH", "RPUSHX":
		all = append(all, args[0])
	case "LPOP":
		result, all = all[0], all[1:]
	case "RPOP":
		result, all = all[len(all)-1], all[:len(all)-1]
	case "LSET": // at 0
		result, all[0] = "OK", args[1]
	case "LTRIM": // 1 -1
		result, all = "OK", all[1:]
	case "LINSERT": // BEFORE
		at := slices.Index(all, args[1])
		if at < 0 {
			return "-1"
		}
		all = slices.Insert(all, at, args[2])
	case "LREM": // all occurrences
		before := len(all)
		all = slices.DeleteFunc(all, func(element string) bool { return element == args[1] })
		result = strconv.Itoa(before - len(all))
	default:
		panic("the model lacks the Redis command " + name)
	}
	e.fill(list, all)
	return cmp.Or(result, strconv.Itoa(len(all)))
}

// collections has the content of the keys a and b in which the commands of each kind are tried, and
// a command whose result depends on a.
var collections = map[kind]struct{ a, b, dependent string }{
	set:       {"e 1 f 1", "f 1 h 1", "SADD a z"},
	sortedSet: {"e 1 f 10", "f 2 h 3", "ZINCRBY a 1 f"},
	list:      {"e f", "f h", "RPUSH a z"},
}

// creation returns the command that creates a collection.
func (e *entry) creation(key string) string {
	if e.kind == list {
		return "RPUSH " + key + " " + e.data
	}
	if e.kind == set {
		return "SADD " + key + " " + strings.Join(e.scores().names(), " ")
	}
	words := strings.Fields(e.data)
	slices.Reverse(words)
	return "ZADD " + key + " " + strings.Join(words, " ")
}

// readCollection returns the content of a key that is not a string or a hash.
func (b *bench) readCollection(key, typeName string) (e entry) {
	line := map[string]string{"list": "LRANGE " + key + " 0 -1"}[typeName]
	b.admin.send(b.admin.space.line(cmp.Or(line, "ZUNION 1 "+key+" WITHSCORES")) + "\r\n")
	e.fill(map[string]kind{"set": set, "zset": sortedSet, "list": list}[typeName], b.admin.readRedis().texts())
	return e
}
