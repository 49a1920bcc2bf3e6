package org.example.tenure;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/**
 * A message in protobuf's JSON mapping. A missing field, or one of another type, has its default.
 */
final class Json {
  private final JsonObject fields;

  Json() {
    this(new JsonObject());
  }

  private Json(JsonElement element) {
    fields = element instanceof JsonObject object ? object : new JsonObject();
  }

  /** Returns an empty message if the text is not a JSON object. */
  static Json parse(String text) {
    try {
      return new Json(JsonParser.parseString(text));
    } catch (JsonParseException e) {
      return new Json();
    }
  }

  static Json of(String name, Object value) {
    return new Json().with(name, value);
  }

  Json with(String name, Object value) {
    fields.add(name, encode(value));
    return this;
  }

  Json copy() {
    Json copy = new Json();
    copy.fields.asMap().putAll(fields.asMap());
    return copy;
  }

  boolean has(String name) {
    return fields.has(name);
  }

  boolean hasObject(String name) {
    return fields.get(name) instanceof JsonObject;
  }

  String text(String name) {
    return fields.get(name) instanceof JsonPrimitive value ? value.getAsString() : "";
  }

  boolean flag(String name) {
    return text(name).equals("true");
  }

  long number(String name) {
    return number(name, 10);
  }

  /** Returns a signed or unsigned integer of 64 bits. */
  long number(String name, int radix) {
    String text = text(name);
    if (text.isEmpty()) {
      return 0;
    }
    try {
      return text.startsWith("-")
          ? Long.parseLong(text, radix)
          : Long.parseUnsignedLong(text, radix);
    } catch (NumberFormatException e) {
      return 0;
    }
  }

  byte[] bytes(String name) {
    return Base64.getDecoder().decode(text(name));
  }

  Json object(String name) {
    return new Json(fields.get(name));
  }

  List<Json> list(String name) {
    List<Json> list = new ArrayList<>();
    if (fields.get(name) instanceof JsonArray array) {
      array.forEach(element -> list.add(new Json(element)));
    }
    return list;
  }

  List<String> texts(String name) {
    List<String> texts = new ArrayList<>();
    if (fields.get(name) instanceof JsonArray array) {
      for (JsonElement element : array) {
        texts.add(element instanceof JsonPrimitive value ? value.getAsString() : "");
      }
    }
    return texts;
  }

  Json first(String name) {
    List<Json> list = list(name);
    return list.isEmpty() ? new Json() : list.getFirst();
  }

  Map<String, String> map(String name) {
    Json map = object(name);
    return map.fields.keySet().stream()
        .collect(Collectors.toUnmodifiableMap(key -> key, map::text));
  }

  @Override
  public String toString() {
    return fields.toString();
  }

  private static JsonElement encode(Object value) {
    return switch (value) {
      case Json message -> message.fields;
      case Boolean flag -> new JsonPrimitive(flag);
      case Number number -> new JsonPrimitive(number);
      case byte[] bytes -> new JsonPrimitive(Base64.getEncoder().encodeToString(bytes));
      case List<?> list -> {
        JsonArray array = new JsonArray();
        list.forEach(element -> array.add(encode(element)));
        yield array;
      }
      case Map<?, ?> map -> {
        JsonObject object = new JsonObject();
        map.forEach((key, element) -> object.add((String) key, encode(element)));
        yield object;
      }
      default -> new JsonPrimitive((String) value);
    };
  }
}
