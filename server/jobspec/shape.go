package jobspec

import (
	"fmt"
	"reflect"
	"regexp"

	"github.com/hashicorp/nomad/api"
)

// Coarse limits that hold for every part of a job. Conversion, comparison and the service registry combine names, keys
// and blocks with each other, so the size of the request alone does not bound their work.
const (
	maxShortBytes  = 1024 // of a key, or of a field that matches shortField
	maxKeys        = 1024 // of one block such as meta or env
	maxJobKeys     = 100_000
	maxTags        = 1024 // of one service
	maxJobServices = 4096
)

var shortField = regexp.MustCompile(`(Name|ID|Namespace|Label|^Specs?)$`)

// A shape counts the parts of a job.
type shape struct{ keys, services int }

// check returns an error if the value of a field, or anything in it, exceeds a coarse limit.
func (s *shape) check(field string, v reflect.Value) error {
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return s.check(field, v.Elem())
	case reflect.Struct:
		return s.checkBlock(v)
	case reflect.Map:
		return s.checkMap(field, v)
	case reflect.Slice:
		return s.checkList(field, v)
	case reflect.String:
		if v.Len() > maxShortBytes && shortField.MatchString(field) {
			return fmt.Errorf("the %s %s is %d bytes long; no such field may exceed %d, and a job's ID and name "+
				"may have at most %d", field, quote(v.String()), v.Len(), maxShortBytes, maxJobID)
		}
	}
	return nil
}

func (s *shape) checkBlock(v reflect.Value) error {
	if v.Type() == reflect.TypeFor[api.Service]() {
		s.services++
	}
	if s.services > maxJobServices {
		return fmt.Errorf("has more than %d services", maxJobServices)
	}

	for i := range v.NumField() {
		if v.Field(i).IsZero() {
			continue
		}
		if err := s.check(v.Type().Field(i).Name, v.Field(i)); err != nil {
			return err
		}
	}
	return nil
}

func (s *shape) checkMap(field string, v reflect.Value) error {
	s.keys += v.Len()
	if v.Len() > maxKeys {
		return fmt.Errorf("a %s block has %d keys; at most %d are allowed", field, v.Len(), maxKeys)
	}
	if s.keys > maxJobKeys {
		return fmt.Errorf("has more than %d keys in blocks such as meta, env and config", maxJobKeys)
	}

	for key, value := range v.Seq2() {
		if len(key.String()) > maxShortBytes {
			return fmt.Errorf("the key %s in %s has more than %d bytes", quote(key.String()), field, maxShortBytes)
		}
		if err := s.check(field, value); err != nil {
			return err
		}
	}
	return nil
}

func (s *shape) checkList(field string, v reflect.Value) error {
	isTags := field == "Tags" || field == "CanaryTags"
	if isTags && v.Len() > maxTags {
		return fmt.Errorf("a service has %d tags; at most %d are allowed", v.Len(), maxTags)
	}

	for i := range v.Len() {
		if err := s.check(field, v.Index(i)); err != nil {
			return err
		}
	}
	return nil
}
