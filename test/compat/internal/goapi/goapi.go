// Package goapi compares the exported Go API of two versions of a module.
//
// Most of the work is apidiff's. But apidiff compares a type from another package by name only: it
// rejects a type that moved behind an alias, and does not look inside it. So this package excuses
// such moves, and generates a fixture that uses the whole released API and must still compile.
package goapi

import (
	"fmt"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/exp/apidiff"
)

// Module is a type-checked version of a module.
type Module struct {
	Path     string
	Packages []*types.Package
	// MayGrow reports whether an interface may gain methods, as generated gRPC interfaces do.
	MayGrow func(types.Object) bool
	// Generated reports whether a tool declared the name, so that it needs no reason.
	Generated func(types.Object) bool
}

// Breaks lists the changes that can keep a program written against released from compiling.
func Breaks(released, current Module) ([]string, error) {
	var breaks []string
	oldImports, imports := released.importer(), current.importer()
	oldAliases, newAliases := released.aliases(oldImports), current.aliases(oldImports)
	for _, old := range released.public() {
		name := "Go " + strings.TrimPrefix(old.Path(), released.Path+"/")
		if imports[old.Path()] == nil {
			breaks = append(breaks, name+": removed")
			continue
		}
		f := newFixture(old, oldAliases, released.MayGrow)
		if failures := f.check(oldImports); len(failures) > 0 {
			return nil, fmt.Errorf("the fixture for %s does not compile against the release itself: %v", old.Path(), failures)
		}
		failures := f.check(imports)
		for _, change := range apidiff.Changes(old, imports[old.Path()]).Changes {
			subject, what, _ := strings.Cut(change.Message, ": ")
			subject = receiverSyntax.ReplaceAllString(subject, "")
			owner, _, _ := strings.Cut(subject, ".")
			grown := what == "added" && old.Scope().Lookup(owner) != nil && released.MayGrow(old.Scope().Lookup(owner))
			moved := newAliases.hasAlias(old.Path()+"."+subject) || onlyMoved(newAliases.apply(oldAliases.apply(what)), old)
			if !change.Compatible && !grown && !moved {
				breaks = append(breaks, name+"."+subject+": "+what)
				delete(failures, subject) // apidiff's message is the clearer one
			}
		}
		for subject, problem := range failures {
			breaks = append(breaks, name+"."+subject+": released use does not compile: "+problem)
		}
	}
	slices.Sort(breaks)
	return breaks, nil
}

var (
	receiverSyntax = regexp.MustCompile(`[(*)]|\[.*\]`)
	qualifiedName  = regexp.MustCompile(`\w[\w./-]*\.\w+`)
)

// onlyMoved reports whether an apidiff message, with public names for moved types, says that a
// type changed into itself.
func onlyMoved(message string, p *types.Package) bool {
	both, ok := strings.CutPrefix(strings.ReplaceAll(message, p.Path()+".", ""), "changed from ")
	first := both[:max(0, len(both)-len(" to "))/2]
	return ok && both == first+" to "+first
}

func isInternal(path string) bool { return slices.Contains(strings.Split(path, "/"), "internal") }

func (m Module) public() []*types.Package {
	return slices.DeleteFunc(slices.Clone(m.Packages), func(p *types.Package) bool { return p.Name() == "main" || isInternal(p.Path()) })
}

// aliases maps the qualified name of a type to that of a public alias of it.
type aliases map[string]string

// aliases finds the module's own types that stand behind an alias with a released name.
func (m Module) aliases(released importer) aliases {
	found := aliases{}
	for _, p := range m.public() {
		for _, name := range p.Scope().Names() {
			alias, ok := p.Scope().Lookup(name).(*types.TypeName)
			if old := released[p.Path()]; !ok || !alias.Exported() || !alias.IsAlias() || old == nil || old.Scope().Lookup(name) == nil {
				continue
			}
			if target, ok := types.Unalias(alias.Type()).(*types.Named); ok && target.Obj().Pkg() != p && slices.Contains(m.Packages, target.Obj().Pkg()) {
				found[qualified(target.Obj())] = qualified(alias)
			}
		}
	}
	return found
}

func (a aliases) hasAlias(name string) bool {
	return slices.Contains(slices.Collect(maps.Values(a)), name)
}

func (a aliases) apply(text string) string {
	return qualifiedName.ReplaceAllStringFunc(text, func(name string) string {
		if public, ok := a[name]; ok {
			return public
		}
		return name
	})
}

func qualified(o types.Object) string { return o.Pkg().Path() + "." + o.Name() }

// importer holds a module's packages and their dependencies, by path.
type importer map[string]*types.Package

func (m Module) importer() importer {
	all := importer{}
	for queue := slices.Clone(m.Packages); len(queue) > 0; queue = queue[1:] {
		if p := queue[0]; all[p.Path()] == nil {
			all[p.Path()] = p
			queue = append(queue, p.Imports()...)
		}
	}
	return all
}

func (i importer) Import(path string) (*types.Package, error) {
	if p := i[path]; p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("the module does not use package %s", path)
}
