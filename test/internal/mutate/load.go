package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// A program is the packages of some rules, with their types.
type program struct {
	positions *token.FileSet
	files     map[string]sourceFile // by their path from the module's root
	info      types.Info
	own       map[string]bool // the import paths of the module's packages
}

type sourceFile struct {
	text string
	tree *ast.File
}

// listed is a part of the output of go list.
type listed struct {
	ImportPath, Dir, Export string
	GoFiles                 []string
	DepOnly                 bool
	Module                  struct {
		Main bool
		Dir  string
	}
}

func goCommand(ctx context.Context, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, cmp.Or(os.Getenv("GO"), "go"), args...)
}

// load parses and type-checks the packages that the rules mutate.
func load(ctx context.Context, rules []rule) (*program, error) {
	packages, err := listPackages(ctx, rules)
	if err != nil {
		return nil, err
	}
	p := &program{positions: token.NewFileSet(), files: map[string]sourceFile{}, own: map[string]bool{},
		info: types.Info{Types: map[ast.Expr]types.TypeAndValue{}, Uses: map[*ast.Ident]types.Object{}}}
	exports := map[string]string{}
	config := types.Config{Importer: importer.ForCompiler(p.positions, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(exports[path])
	})}
	for _, l := range packages {
		exports[l.ImportPath], p.own[l.ImportPath] = l.Export, l.Module.Main
		if l.DepOnly {
			continue
		}
		trees, err := p.parse(l)
		if err != nil {
			return nil, err
		}
		if _, err := config.Check(l.ImportPath, p.positions, trees, &p.info); err != nil {
			return nil, err
		}
	}
	return p, nil
}

// listPackages compiles the packages that the rules mutate. It lists each one after its dependencies.
func listPackages(ctx context.Context, rules []rule) (packages []listed, _ error) {
	var dirs []string
	for _, r := range rules {
		for _, c := range r.code {
			dirs = append(dirs, "./"+filepath.Dir(c.file))
		}
	}
	if dirs == nil {
		return nil, nil
	}
	list := goCommand(ctx, slices.Concat(
		[]string{"list", "-export", "-deps", "-json=ImportPath,Dir,Export,GoFiles,DepOnly,Module"}, dirs)...)
	var complaints bytes.Buffer
	list.Stderr = &complaints
	out, err := list.Output()
	if err != nil {
		return nil, fmt.Errorf("list the packages: %w\n%s", err, &complaints)
	}
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var l listed
		if err := d.Decode(&l); err != nil {
			return nil, err
		}
		packages = append(packages, l)
	}
	return packages, nil
}

func (p *program) parse(l listed) (trees []*ast.File, _ error) {
	for _, name := range l.GoFiles {
		path, err := filepath.Rel(l.Module.Dir, filepath.Join(l.Dir, name))
		if err != nil {
			return nil, err
		}
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		tree, err := parser.ParseFile(p.positions, path, text, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		p.files[path], trees = sourceFile{string(text), tree}, append(trees, tree)
	}
	return trees, nil
}
