package cli

import "runtime/debug"

// release is the version of a packaged build. cmd/kvd/package/build sets it with
// -ldflags "-X kvd/cmd/kvd/internal/cli.release=1.2.3".
var release string

// Version returns the release, module version or commit of this binary.
func Version() string {
	if release != "" {
		return release
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "unknown"
	}
	return versionOf(info)
}

// versionOf returns the module version or the commit. When kvd is built as a tool of another module
// (go get -tool kvd/cmd/kvd), its only version is that of the replacement path or URL.
func versionOf(info *debug.BuildInfo) string {
	m := &info.Main
	if m.Replace != nil {
		m = m.Replace
	}
	if m.Version != "" && m.Version != "(devel)" {
		return m.Version
	}
	commit, changes := "", ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			commit = s.Value[:min(12, len(s.Value))]
		case s.Key == "vcs.modified" && s.Value == "true":
			changes = "+changes"
		}
	}
	if commit == "" {
		return "devel"
	}
	return commit + changes
}
