"""The built-in environment that calls tools for the policy: functions, an object's methods, or an MCP server's."""
