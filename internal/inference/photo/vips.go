//go:build cgo && unix

package photo

/*
#cgo linux LDFLAGS: -ldl
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

// The library is loaded at run time, so these declarations replace its headers.
// Source: the C API reference of libvips 8.
typedef struct { int left, top, width, height; } rect;
static struct {
	int (*init)(const char *);
	void (*cache_set_max)(int);
	void (*concurrency_set)(int);
	const char *(*error_buffer)(void);
	void (*error_clear)(void);
	int (*call)(const char *, ...);
	void *(*blob_new)(void *, const void *, size_t);
	void (*area_unref)(void *);
	int (*image_get_int)(void *, const char *, int *);
	void *(*region_new)(void *);
	int (*region_prepare)(void *, const rect *);
	int (*region_prepare_to)(void *, void *, const rect *, int, int);
	void *(*image_new_from_memory)(void *, size_t, int, int, int, int);
	void (*g_object_unref)(void *);
	void (*add_option_entries)(void *);
	void *(*g_option_context_new)(const char *);
	void *(*g_option_group_new)(const char *, const char *, const char *, void *, void *);
	void (*g_option_context_set_main_group)(void *, void *);
	int (*g_option_context_parse)(void *, int *, char ***, void *);
} vips;

// load returns NULL, or the reason why the library cannot be used.
static const char *load(const char *path) {
	void *library = dlopen(path, RTLD_NOW);
	if (!library) return dlerror();
	#define FIND(prefix, name) if (!(vips.name = dlsym(library, prefix #name))) return dlerror();
	FIND("vips_", init) FIND("vips_", cache_set_max) FIND("vips_", concurrency_set) FIND("vips_", error_buffer)
	FIND("vips_", error_clear) FIND("vips_", call) FIND("vips_", blob_new) FIND("vips_", area_unref)
	FIND("vips_", image_get_int) FIND("vips_", region_new) FIND("vips_", region_prepare)
	FIND("vips_", region_prepare_to) FIND("vips_", image_new_from_memory)
	FIND("", g_object_unref) FIND("vips_", add_option_entries) FIND("", g_option_context_new)
	FIND("", g_option_group_new) FIND("", g_option_context_set_main_group) FIND("", g_option_context_parse)
	if (vips.init("rxvision")) return vips.error_buffer();
	vips.cache_set_max(0);
	vips.concurrency_set(1);

	// The loaders keep many tiles' worth of rows for readers that look back, which ours never does. Only a command-line
	// option changes the height of a tile.
	char *args[] = {"rxvision", "--vips-tile-height=16", NULL}, **argv = args;
	int argc = 2;
	void *context = vips.g_option_context_new(NULL), *group = vips.g_option_group_new("", "", "", NULL, NULL);
	vips.add_option_entries(group);
	vips.g_option_context_set_main_group(context, group);
	if (!vips.g_option_context_parse(context, &argc, &argv, NULL)) return "it has no option --vips-tile-height";
	return NULL;
}

// open_image reads a header. Like Pillow, the loaders tolerate damage in a JPEG file unless it is truncated.
static void *open_image(const char *loader, const void *file, size_t size, int shrink) {
	enum { sequential = 1, fail_on_truncated = 1, fail_on_error = 2 };
	void *image = NULL;
	void *blob = vips.blob_new(NULL, file, size);
	vips.error_clear();
	int failed = strcmp(loader, "jpegload_buffer") == 0
		? vips.call(loader, blob, &image, "access", sequential, "fail_on", fail_on_truncated, "shrink", shrink,
			"unlimited", 1, NULL)
		: vips.call(loader, blob, &image, "access", sequential, "fail_on", fail_on_error, NULL);
	vips.area_unref(blob);
	return failed ? NULL : image;
}

static int field(void *image, const char *name) {
	int value = 0;
	if (vips.image_get_int(image, name, &value)) vips.error_clear();
	return value;
}

static const char *last_error(void) { return vips.error_buffer(); }
static void *new_region(void *image) { return vips.region_new(image); }
static void release(void *object) { vips.g_object_unref(object); }

// new_strip returns a region in the given memory, for rows of an image.
static void *new_strip(void *image, void *memory, size_t size, int rows) {
	rect all = {0, 0, field(image, "width"), rows};
	void *strip = vips.image_new_from_memory(memory, size, all.width, rows, field(image, "bands"), field(image, "format"));
	if (!strip) return NULL;
	void *region = vips.region_new(strip);
	release(strip); // the region keeps it
	if (region && vips.region_prepare(region, &all)) {
		release(region);
		return NULL;
	}
	return region;
}

static int fetch(void *region, void *strip, int y, int width, int rows) {
	return vips.region_prepare_to(region, strip, &(rect){0, y, width, rows}, 0, 0);
}
*/
import "C"

import (
	"cmp"
	"errors"
	"image"
	"runtime"
	"strings"
	"unsafe"
)

// loadLibrary loads libvips. All calls of the library must then come from the same thread.
func loadLibrary(path string) error {
	text := C.CString(path)
	defer C.free(unsafe.Pointer(text))
	if why := C.load(text); why != nil {
		return errors.New(C.GoString(why))
	}
	return nil
}

// vipsImage is an image that libvips decodes as its rows are read.
type vipsImage struct {
	image  unsafe.Pointer
	pinner runtime.Pinner // pins the file and the strip
}

// openVips reads the header of a file with the named libvips operation. The caller must close the image.
func openVips(loader string, file []byte, shrink int) (*vipsImage, error) {
	name := C.CString(loader)
	defer C.free(unsafe.Pointer(name))
	v := new(vipsImage)
	v.pinner.Pin(&file[0])
	if v.image = C.open_image(name, unsafe.Pointer(&file[0]), C.size_t(len(file)), C.int(shrink)); v.image == nil {
		v.pinner.Unpin()
		return nil, vipsError()
	}
	return v, nil
}

// vipsError returns the library's first message, without the name of its source.
func vipsError() error {
	text, _, _ := strings.Cut(C.GoString(C.last_error()), "\n")
	if _, rest, ok := strings.Cut(text, ": "); ok {
		text = rest
	}
	return errors.New(cmp.Or(text, "it is damaged or truncated"))
}

// field returns an integer from the image's header, or 0 if it has no such field.
func (v *vipsImage) field(name string) int {
	text := C.CString(name)
	defer C.free(unsafe.Pointer(text))
	return int(C.field(v.image, text))
}

func (v *vipsImage) size() image.Point { return image.Pt(v.field("width"), v.field("height")) }

// read passes the image to visit in strips. It writes each to samples, which must have the size of stripRows rows.
func (v *vipsImage) read(samples []byte, visit func(samples []byte, rows int)) error {
	v.pinner.Pin(&samples[0])
	strip := C.new_strip(v.image, unsafe.Pointer(&samples[0]), C.size_t(len(samples)), stripRows)
	if strip == nil {
		return vipsError()
	}
	defer C.release(strip)
	region := C.new_region(v.image)
	if region == nil {
		return vipsError()
	}
	defer C.release(region)
	size := v.size()
	for y := 0; y < size.Y; y += stripRows {
		rows := min(stripRows, size.Y-y)
		if C.fetch(region, strip, C.int(y), C.int(size.X), C.int(rows)) != 0 {
			return vipsError()
		}
		visit(samples[:len(samples)/stripRows*rows], rows)
	}
	return nil
}

func (v *vipsImage) close() {
	C.release(v.image)
	v.pinner.Unpin()
}
